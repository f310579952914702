"""The work behind the hooks of `swimring.testing.plugin`, whose opening has their order.

options, fixtures, cluster_tests     the command line, the fixtures, and the objects that stand for a test and a run
places                               where one run happens
run_modes                            which runs happen. The following files carry the modes out
explorer, replacement_process        an exploration, and the process that goes on if a trial breaks a global
seed_sweep, pytest_workers           a sweep, and further processes of pytest
failed_runs, reduction_workers       the picture and the reduction of a failure
failure_reports, *_summary           what pytest prints
"""

__all__: list[str] = []
