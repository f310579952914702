"""One open key: its turns, its state, its stored answers and its reminders.

Each object here belongs to a single key, and writes only under that key's lease.

    when a call may run    activation, opening, cast_line, turns
    the state object       working_state, shared_state, checked_state (each extends the one before), assignments
    a write                handler_writes, kept_state, waiting_writes, abandoned_writes, hand_off
    beside the state       answers, reminders, starts, unique_ids, change_feed
    calls that overlap     state_holders, epochs, handler_steps, transaction, memento
    parts of a holder      ended_objects, revival, riders, stale_edits
"""

__all__: list[str] = []
