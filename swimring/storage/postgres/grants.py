"""Rights to swimring's tables that no administrator has granted to a role by name.

Hosts such as Supabase have default privileges that grant each new table to the role of anonymous visitors. Row-level
security does not close that gap, because the view ``swimring_fields`` reads with the rights of its owner.

Nothing is revoked here: a role for reports may have got its rights in the same way.
"""

from typing import Final

# PostgreSQL does not record where a right came from. So a right counts if a default privilege would grant it again.
OPEN_GRANTS: Final = """WITH granted AS (
        SELECT DISTINCT c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname) AS name,
            CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE c.relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('swimring_states'))
            AND starts_with(c.relname, 'swimring_') AND a.grantee <> c.relowner
            AND CASE
                WHEN a.grantee = 0 THEN true
                WHEN pg_has_role(a.grantee, 'USAGE') AND NOT pg_has_role(c.relowner, 'USAGE') THEN false
                ELSE EXISTS (SELECT FROM pg_default_acl d, aclexplode(d.defaclacl) e
                    WHERE d.defaclobjtype = 'r' AND d.defaclrole = c.relowner
                        AND d.defaclnamespace IN (0, c.relnamespace) AND e.grantee = a.grantee) END)
    SELECT role, 'REVOKE ALL ON ' || string_agg(name, ', ' ORDER BY name) || ' FROM ' || role || ';'
    FROM granted GROUP BY role ORDER BY role"""
"""Returns each such role with its REVOKE. A node that does not own the tables leaves out its own roles."""
