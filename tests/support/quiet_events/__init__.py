"""The law that an event which is no failure is invisible to every kind of call.

`kinds` has the calls with their handlers, and `events` the events. A `Scene` repeats one kind while events happen, and
compares what both sides have seen. It has only one kind, since a long call would keep the connection open for others.
"""
