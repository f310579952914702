"""A program with each kind of stored work, which fails while `Post.is_down`. ``MARK`` stands for users' data."""

import trio

from swimring import DueBatch, DueRecord, Reminder, Request, Service
from swimring.recipes import Run, Schedule, Step, WorkflowRun, Workflows


class Post:
    def __init__(self, *, durable=True):
        self.is_down = True
        self.delivered = []
        self.app = app = Service("post")
        self.flows = Workflows("flows", tries=100)
        self.jobs = Schedule("jobs", **({"durable": True} if durable else {"replicas": 1}))
        boxes = app.own_keys(int, sends=True, idle=5, **({"durable": True} if durable else {"replicas": 1}))

        def work(what):
            if self.is_down:
                raise ConnectionError("MARK server")
            self.delivered.append(what)

        @app.on("remind", once=True)
        async def remind(request: Request) -> None:
            await boxes.of(request).remind("mail", after=0)

        @boxes.on_reminder("mail", once=False)
        async def mail(request: Request, reminder: Reminder) -> None:
            work("mail")

        @app.on("send", once=True)
        async def send(request: Request) -> None:
            await boxes.of(request).send(receive, "bob")

        @app.on("receive", once=True)
        async def receive(request: Request) -> None:
            work("call")

        async def ship(step: Step) -> None:
            work("parcel")

        @self.flows.workflow("order")
        async def order(run: WorkflowRun) -> None:
            await run.step(ship)

        self.remind, self.send, self.order = remind, send, order
        self._add_rounds(boxes, work)
        if not durable:
            return
        queues = {name: boxes.records(name, str) for name in ("letters", "bundles", "scans")}

        @app.on("write", once=True)
        async def write(request: Request, count: int = 3, name: str = "letters") -> None:
            for number in range(1, count + 1):
                queues[name].of(request).append(f"MARK letter {number}")

        @queues["letters"].consume(retry=[1, 280])
        async def deliver(request: Request, record: DueRecord[str]) -> None:
            work(record.id)

        @queues["bundles"].consume(retry=[280], batch=True)
        async def bundle(request: Request, batch: DueBatch[str]) -> None:
            work(len(batch))

        @queues["scans"].consume()
        async def scan(request: Request, record: DueRecord[str]) -> None:
            await trio.sleep(0.5)  # it never fails

        self.write = write

    def _add_rounds(self, boxes, work):
        """Add the work that is not retried, but runs again at its next time."""

        @self.app.on("wind", once=True)
        async def wind(request: Request) -> None:
            await boxes.of(request).remind("tick", after=0)

        @boxes.on_reminder("tick", once=False)
        async def tick(request: Request, reminder: Reminder) -> None:
            await boxes.of(request).remind("tick", after=40)
            await trio.sleep(5)
            work("tick")

        @self.jobs.run("tidy", every=40)
        async def tidy(run: Run) -> None:
            await trio.sleep(5)
            work("job")

        self.wind = wind


post = Post()
app, flows = post.app, post.flows
