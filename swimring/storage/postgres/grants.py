"""The roles that have rights to swimring's tables: those that no administrator has named, and all that can read.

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

# The rights stay when the default privilege that has granted them is withdrawn, and `OPEN_GRANTS` then misses them.
# Until the first GRANT on a table, its `relacl` is null, which stands for the default rights of its owner.
READERS: Final = """WITH relations AS (
        SELECT oid, relowner, relacl, relnamespace::regnamespace::text || '.' || quote_ident(relname) AS name
        FROM pg_class
        WHERE relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('swimring_states'))
            AND starts_with(relname, 'swimring_') AND relkind IN ('r', 'p', 'v')),
    granted AS (
        SELECT name, relowner, grantee FROM relations, aclexplode(coalesce(relacl, acldefault('r', relowner)))
            WHERE privilege_type = 'SELECT'
        UNION SELECT name, relowner, grantee FROM relations JOIN pg_attribute ON attrelid = oid, aclexplode(attacl)
            WHERE privilege_type = 'SELECT'
        UNION SELECT name, relowner, to_regrole('pg_read_all_data') FROM relations)
    SELECT r.oid::regrole::text, coalesce('REVOKE ALL ON ' || string_agg(name, ', ' ORDER BY name)
        FILTER (WHERE grantee = r.oid) || ' FROM ' || r.oid::regrole::text || ';', '')
    FROM pg_roles r JOIN granted ON grantee <> 0 AND pg_has_role(r.oid, grantee, 'MEMBER')
    WHERE NOT r.rolsuper AND NOT starts_with(r.rolname, 'pg_') AND r.oid <> relowner AND r.rolname <> current_user
        AND (NOT pg_has_role(r.oid, 'USAGE') OR pg_has_role(relowner, 'USAGE'))
    GROUP BY r.oid ORDER BY 1 LIMIT 200"""
"""Returns each role that can read, with its REVOKE; that is empty if the role only inherits the right.

It leaves out superusers, the owner, the roles that this node needs, and what ``PUBLIC`` may do.
"""
