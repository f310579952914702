"""Runs a program in a simulated cluster, and lets the model judge the history of each key."""

import gc
import json
import logging
import math
import tempfile
import traceback
from pathlib import Path

import trio

from swimring import CallError, HandlerFailed, NodeClosed, Overloaded, OwnershipLost, StateMemoryFull, issue_certificate
from swimring.cli.data import state as state_commands
from swimring.cli.data.state_client import StateClient
from swimring.testing import open_sim_cluster, run_simulation

from .allowances import ALL, Allowance
from .handlers import Application, State, now
from .model import Model, Part
from .programs import PLANNED_FAULTS, RIGHTS, WRITERS, Handler

_HANGS_AFTER = 100
_ACCESS = """operators = ["team"]
identities = { team = "spiffe://random.test/team", outside = "spiffe://random.test/outside" }
services.flows = { run_by = "outside", allow.team = ["*"] }
"""


def execute(program, allowed=ALL):
    """Return the `Application` after the program has run. It has the anomalies and the events."""
    application = Application(program, allowed)
    logger = logging.getLogger("swimring")
    before = logger.handlers, logger.propagate
    logger.handlers, logger.propagate = [_InternalErrors(application)], False
    gc.disable()  # garbage that holds a state keeps its key open, so the moment of a collection would change the run
    try:
        with tempfile.TemporaryDirectory() as folder:
            run_simulation(_Scenario(application, Path(folder)).run, seed=program.seed)
    except Exception:  # noqa: BLE001 - it is reduced like any other anomaly
        application.report(None, "the simulation fails", traceback.format_exc())
    else:
        _judge(application)
    finally:
        gc.enable()
        logger.handlers, logger.propagate = before
    return application


class _InternalErrors(logging.Handler):
    """Reports the errors of programming that a node has caught and logged."""

    def __init__(self, application):
        super().__init__(logging.WARNING)
        self.application = application

    def emit(self, record):
        error = record.exc_info and record.exc_info[1]
        if isinstance(error, AssertionError | AttributeError | LookupError | NameError | TypeError | RuntimeError):
            self.application.report(None, "internal error", self.format(record))


def _judge(application):
    program = application.program
    for job in application.jobs.values():
        for attempt in job.attempts:
            for part in attempt.parts:
                part.is_forbidden |= job.has_no_effect and not part.is_read
        is_direct = not (job.caller or job.slot)
        if program.is_undisturbed and is_direct and len(job.attempts) > 1:
            application.report(job.key, "runs again without a reason", job.name)
    for key, parts in application.parts.items():
        for part in parts:
            if program.has_crashes and (part.is_read or part.does("begins")):
                part.tick = 0  # it may have run at an owner that was being replaced, and count as earlier
            for _, item, runs in (step for step in part.steps if step[0] == "start"):
                if runs:
                    part.require()
                if len(runs) > 1:
                    application.report(key, "a workflow runs twice", item)
        model = Model(forget_after=application.services[key[0]].options.forget_after, allowed=application.allowed)
        if verdict := model.judge(parts):
            application.report(key, *verdict)


class _Mesh:
    """A node as the client that the command for an import expects."""

    def __init__(self, node, services):
        self._node = node
        self.services = services

    def __getattr__(self, name):
        return getattr(self._node, name)


class _Scenario:
    def __init__(self, application, folder):
        self.application = application
        self.program = application.program
        memory = {"state_memory": self.program.state_memory} if self.program.state_memory else {}
        self.settings = {"team": {**memory}, "outside": {**memory}}
        if self.program.has_access_file:
            self._write_access_file(folder)

    def _write_access_file(self, folder):
        text = _ACCESS
        for options in self.program.services:
            rights = [one for one in RIGHTS if one not in options.denied]
            text += f'services.{options.name} = {{ run_by = "team", allow.outside = {rights} }}\n'
        file = folder / "access.toml"
        file.write_text(text)
        for name, settings in self.settings.items():
            settings["tls"] = issue_certificate(name, access=file, folder=folder)

    async def run(self):
        application, program = self.application, self.program
        async with open_sim_cluster(rules=()) as self.cluster:
            await self._start()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._disturb)
                for number, call in enumerate(program.calls):
                    nursery.start_soon(self._call, f"c{number}", call)
            if program.exports:
                await self._export_and_import()
            await self.cluster.settled()
            while now() < (quiet := min(application.busy_until + 7, self.began + 600)):  # noqa: ASYNC110 - it moves
                await trio.sleep_until(quiet)
            for key in list(application.parts):
                with trio.fail_after(_HANGS_AFTER):
                    await self._read_finally(key)

    async def _start(self):
        program, cluster, workflows = self.program, self.cluster, self.application.workflows
        apps = [one.app for one in self.application.services.values()]
        if program.nodes == 1 and not program.has_access_file:  # one node takes a third of the time
            [self.outside] = self.nodes = await cluster.start(1, workflows, *apps, **self.settings["team"])
        else:
            [self.outside] = await cluster.start(1, workflows, **self.settings["outside"])
            self.nodes = await cluster.start(program.nodes, *apps, **self.settings["team"])
        await cluster.settled()
        await trio.sleep(1)
        self.began = now()

    # --------------------------------------------------------------------------------------------------------- callers

    async def _call(self, name, call):
        await trio.sleep_until(self.began + call.at)
        application, kind = self.application, call.handler.kind
        via = self.outside if call.via is None else self.nodes[call.via % len(self.nodes)]
        if via not in self.cluster.running:
            return
        job = application.add_job(name, (call.service, call.key), call.handler)
        denied = application.services[call.service].options.denied if self.program.has_access_file else ()
        is_denied = via is self.outside and (kind if kind in RIGHTS else "swimring.find") in denied
        try:
            with trio.fail_after(call.within or _HANGS_AFTER):
                if kind in WRITERS:
                    await application.call(via.node, job)
                    is_served = True
                else:
                    is_served = await self._read(via.node, job.key, kind)
        except PermissionError as error:
            is_served = False
            if not is_denied:
                application.report(job.key, "refused despite its right", f"{name}: {error}")
        except (CallError, NodeClosed, trio.TooSlowError) as error:
            is_served = False
            if not (call.within or self._may_fail(job, error)):
                application.report(job.key, "fails without a reason", f"{name}: {error!r}")
        if is_denied and (is_served or job.attempts):
            application.report(job.key, "served without its right", name)

    def _may_fail(self, job, error):
        if self.program.faults:
            return Allowance.FAILS_IN_A_FAULT in self.application.allowed
        if isinstance(error, (Overloaded, StateMemoryFull)):  # the small memory, which makes keys rest, can fill up
            is_full = any(one.node.me.metadata.serving_state.scarce for one in self.nodes)
            return is_full and Allowance.FULL_MEMORY in self.application.allowed
        if isinstance(error, OwnershipLost):
            return job.attempts[-1].is_older_than_a_deletion()
        return isinstance(error, HandlerFailed) and any(step.do == "spoil" for step in job.handler.steps)

    async def _read(self, node, key, kind, *, is_final=False):
        """Read a key without its turn; return whether anything has arrived."""
        application = self.application
        service = application.services[key[0]]
        begin, last = now(), None

        def record(*steps):
            nonlocal last
            last = Part(kind, list(steps), begin=begin, time=now(), end=now(), before=last, is_final=is_final)
            application.parts[key].append(last)
            application.log(key, f"{kind} {steps}")

        if kind == "list":
            record(("listed", key[1] in [one async for one in node.keys(service.keys)]))
        elif kind == "find":
            found = await node.find(service.keys, {"is_filled": True})
            record(("sees", tuple(found.states.get(key[1], State()).items)))
        elif kind == "follow":
            begin = -math.inf if Allowance.FOLLOWER_LAGS in application.allowed else begin
            with trio.move_on_after(6):
                async with node.follow(service.handlers[kind], key[1]) as states:
                    async for items in states:
                        record(("sees", tuple(items)))
        else:
            items, records = await node.call(service.handlers[kind], key[1])
            page = "page", records, () if is_final else self._ids_being_edited(key, since=begin)
            record(("sees", tuple(items)))
            if Allowance.NEWER_RECORDS in application.allowed:
                record()
            last.steps.append(page)
        return last is not None

    def _ids_being_edited(self, key, *, since):
        parts = self.application.parts[key] if Allowance.EARLY_RECORDS in self.application.allowed else ()
        return [step[1] for part in parts if part.end >= since for step in part.steps if step[0] in {"put", "erase"}]

    async def _read_finally(self, key):
        application, node = self.application, self.nodes[0].node
        await self._read(node, key, "list")
        job = application.add_job(f"end of {key}", key, Handler("once"))  # it commits what is still pending
        await application.call(node, job)
        part = job.attempts[-1].parts[-1]
        part.is_final = True
        part.steps.append(("no reminders",))
        await self._read(node, key, "shared", is_final=True)
        if application.services[key[0]].options.durable:
            await self._read(node, key, "find", is_final=True)

    # ---------------------------------------------------------------------------------------------------------- faults

    async def _disturb(self):
        application = self.application
        for fault in self.program.faults:
            await trio.sleep_until(self.began + fault.at)
            node = self.nodes[fault.node % len(self.nodes)]
            application.log(None, f"{fault.kind} of {node.name}")
            await self._inject(fault, node)
            application.log(None, f"end of {fault.kind}")
            if not all(one.durable for one in self.program.services):  # these survive one fault after the other
                await self.cluster.settled()
                await trio.sleep(3)
            # The pauses of failing reminders double, and the row of one that ran on a lost node is reserved for 30 s.
            application.stay_busy(now() - self.began if fault.kind == "workflows down" else fault.seconds + 6)
            application.stay_busy(0 if fault.kind in PLANNED_FAULTS else 38)

    async def _inject(self, fault, node):
        cluster = self.cluster
        blocks = {
            "partition": lambda: cluster.partition(node, [one for one in cluster.nodes if one is not node]),
            "storage away": lambda: cluster.storage_away(self.nodes[: fault.node + 1]),
            "failing storage": lambda: cluster.failing_storage(0.3, self.nodes),
            "slow storage": lambda: cluster.slow_storage(0.05, 1, self.nodes),
        }
        match fault.kind:
            case "power cut":
                await self._restart_all()
            case "workflows down":
                await self.outside.node.remove_service(self.application.workflows)
                await trio.sleep(fault.seconds)
                await self.outside.node.add_service(self.application.workflows)
            case "drain":
                await node.drain()
                await trio.sleep(fault.seconds)
                await node.restart()
            case "crash" | "freeze":
                getattr(node, fault.kind)()
                self.application.running[node.name].clear()
                await trio.sleep(fault.seconds)
                await node.restart()
            case "pause":
                node.pause()
                await trio.sleep(fault.seconds)
                node.resume()
            case "weight":
                await cluster.random_fault(kinds=[("weight", fault.seconds, fault.seconds)], among=[node])
            case kind:
                with blocks[kind]():
                    await trio.sleep(fault.seconds)

    async def _restart_all(self, *, loses_rows=False):
        for node in self.nodes:
            node.crash()
        self.application.running.clear()
        await trio.sleep(0.5)
        if loses_rows and self.cluster.database.rows:  # reading them applies the requests that have arrived
            self.cluster.database._connection.execute("DELETE FROM swimring_states WHERE service <> 'flows'")
        async with trio.open_nursery() as nursery:
            for node in self.nodes:
                nursery.start_soon(node.restart)
        await self.cluster.settled()

    async def _export_and_import(self):
        application = self.application
        await self.cluster.settled()
        lines = await self._export_while_quiet()
        application.log(None, "export")
        application.exported_at = now()
        await self._restart_all(loses_rows=True)
        header, *lines = [state_commands.read_line(json.dumps(state_commands.to_document(one))) for one in lines]
        run = state_commands._Import("export", header, service=None, replace=False, within=30)
        await run.read(_Mesh(self.nodes[0].node, list(application.services)), enumerate(lines, 2))
        application.log(None, "import")
        if run.counts["errors"] or run.counts["skipped"]:
            application.report(None, "the import is incomplete", str(run.counts))
        application.stay_busy(6)

    async def _export_while_quiet(self):
        """Return an export during which no handler has run: it is no snapshot, and later writes would be lost."""
        application = self.application
        client = StateClient(self.nodes[0].node, within=30)
        with trio.fail_after(_HANGS_AFTER):
            while True:
                lines, events = [], len(application.events)
                await trio.sleep(0.3)
                if any(application.running.values()) or len(application.events) > events:
                    continue
                for name in application.services:
                    await state_commands.read_service(client, name, lines.append, prefix="")
                if len(application.events) == events:
                    return lines
