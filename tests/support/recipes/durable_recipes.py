"""A program with each recipe that can be durable."""

from swimring.recipes import KeyValue, Locks, Run, Schedule, Sets, SortedSets, Topics

prices = KeyValue("prices", int, durable=True)
tags = Sets("tags", str, durable=True)
scores = SortedSets("scores", str, durable=True)
news = Topics("news", str, durable=True, keep=5)
locks = Locks("locks", durable=True)
jobs = Schedule("jobs", durable=True)
app = [prices, tags, scores, news, locks, jobs]


@jobs.run("report", every=365 * 86_400)
async def report(run: Run) -> None:
    pass


@jobs.run("migration", every=365 * 86_400)
async def migration(run: Run) -> None:
    await run.save(run.saved or f"begun in {run.node.name}")
    await run.node.event_loop.sleep_until(float("inf"))
