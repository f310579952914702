"""What follows a failure: the call that explains it, its picture and its reduction.

swimring shows the first that exists of: a call that is not linearizable, a lost call, a key that the error names in
quotes, and a call with an unexplained error. If there is none, it shows the calls that have just timed out, where open
handlers wait, and what each node saw of the others.
"""

__all__: list[str] = []
