"""``swimring certificate``: issues or renews the TLS certificate of one identity, such as a team, of an access file.

It is for clusters that have no certificate authority yet. The first use creates one in a folder.
`swimring.certificates.authority` does the work.
"""

import os
import sys
from typing import Annotated

from cyclopts import Parameter

from swimring._internal.platforms import quote
from swimring._internal.text_files import expand_home
from swimring.admin.options.client_options import AsJson
from swimring.certificates.authority import CERTIFICATE_DAYS, issue_certificate
from swimring.cli.common.output import print_json, print_text


def certificate(
    identity: Annotated[str, Parameter(help="A name under identities in the access file.")],
    /,
    *,
    access: Annotated[str, Parameter(help="The access file.")] = "access.toml",
    folder: Annotated[str, Parameter(help="Folder of the authority, which is created at first use.")] = "certificates",
    days: Annotated[int, Parameter(help="Days for which the certificate is valid.")] = CERTIFICATE_DAYS,
    as_json: AsJson = False,
) -> None:
    """Issue the certificate with a new key, and print the options that use it."""
    is_new = not os.path.lexists(expand_home(folder, setting="folder") / "ca.key")
    tls = issue_certificate(identity, access=access, folder=folder, days=days)
    if is_new:
        warning = "its ca.key can issue every identity, so give it to no process"
        print(f"swimring: created a new authority in {folder}; {warning}", file=sys.stderr)  # noqa: T201 - no result
    options = {"tls-cert": str(tls.cert), "tls-key": str(tls.key), "tls-ca": str(tls.ca), "tls-access": access}
    if as_json:
        print_json(options)
    else:
        print_text(" ".join(f"--{name} {quote(path)}" for name, path in options.items()))
