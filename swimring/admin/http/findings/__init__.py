"""Says what is wrong with a cluster, for the top of the dashboard. It does no I/O.

A *finding* is one observation with its meaning and its remedy. Its *check* names the kind of trouble. Its verdict is
``bad`` (red) for a fault, and ``warn`` (amber) for a risk, or for what may be intended. Two laws hold:

- A routine event, such as a deploy, causes no red finding, and none is left two minutes later.
- If for a minute most calls fail or hang, or most web requests fail, there is a finding. A declared error is no fault.

Any visitor of the admin port reads the findings. So they name no run, and quote no error of the program.

    evidence     the input: members, decoded reports and their sums
    of_nodes     judges members and nodes, also by the checks of ``swimring doctor``
    of_calls     judges calls, web requests and background work
    of_work      links the findings about stored reminders, consumers and sent calls
    advice       the title, meaning and remedy of each check
    own_errors   the same for each of swimring's own errors
    symptoms     gathers the findings that a failing database explains
    groups       orders and groups the findings for the page
"""

from .evidence import Evidence
from .groups import findings_of, group_findings

__all__ = ["Evidence", "findings_of", "group_findings"]
