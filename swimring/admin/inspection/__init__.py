"""What the command line and the dashboard both show of a cluster, as plain values. Neither judges or renders alone.

file             job
`doctor_checks`  turns the nodes' reports into findings, each with its meaning and its remedy
`documents`      a key, a running call and a workflow run as JSON
`node_reports`   decodes the report of a node of any release into named fields
`state_file`     the JSON form of states, reminders and records, which is also the format of an export
`state_records`  reads a key through the cluster, and exports and imports its records
`stored_work`    joins and judges the reports about reminders, consumers and sent calls
"""

__all__: list[str] = []
