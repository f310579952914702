"""Scrapes simulated nodes as Prometheus does, and asks ``promtool`` which of the example alerts have fired."""

import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import trio

from swimring.observe.metrics import Metrics

RULES = (Path(__file__).parents[3] / "examples" / "deploy" / "alerts.yml").read_text()
_USED = "|".join(set(re.findall(r"\bswimring_\w+", RULES)))
_SAMPLE = re.compile(rf"^({_USED})(?:\{{(.*)\}})? (\S+)$", re.MULTILINE)


class Prometheus:
    """The samples of each minute, from the nodes that `start` has started."""

    def __init__(self, cluster):
        self.cluster = cluster
        self._targets = {}
        self._series = defaultdict(dict)
        self._minute = 0

    async def start(self, count, *services, profile="wan", **settings):
        """Start nodes that are scraped. The profile with the least gossip is the quickest to simulate."""
        return await self.cluster.start(count, *services, beside=self._export, profile=profile, **settings)

    async def _export(self, node):
        metrics = self._targets[node.name] = Metrics()  # counters begin anew with each process
        metrics.watch(node)
        with node.observed_by(metrics):
            await trio.sleep_forever()

    async def scrape(self):
        """Scrape once a minute, until cancelled."""
        while True:
            for node in self.cluster.awake:
                text = self._targets[node.name].text().decode() if node.name in self._targets else ""
                for name, labels, value in _SAMPLE.findall(text):
                    self._series[f'{name}{{job="shop",instance="{node.name}",{labels}}}'][self._minute] = float(value)
            self._minute += 1
            await trio.sleep(60)

    def fired(self, folder, rules=RULES):
        """Return the alerts that have fired at any time, without the prefix of their names."""
        # promtool only compares. So it is told to expect no alert, and prints those that it has found.
        query = 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))'
        test = {
            "interval": "1m",
            "input_series": [{"series": name, "values": self._values(one)} for name, one in self._series.items()],
            "promql_expr_test": [{"expr": query, "eval_time": f"{self._minute - 1}m", "exp_samples": []}],
        }
        (folder / "alerts.yml").write_text(rules)
        (folder / "test.json").write_text(json.dumps({"rule_files": ["alerts.yml"], "tests": [test]}))
        command = ["promtool", "test", "rules", "test.json"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        found = set(re.findall(r'alertname="Swimring(\w+)"', done.stdout + done.stderr))
        assert self._series
        assert found or done.returncode == 0, done.stdout + done.stderr
        return found

    def _values(self, samples):
        """Return a series in the notation of promtool. One that vanishes is marked as stale, as by a real scrape."""
        return " ".join(
            f"{samples[minute]:f}" if minute in samples else "stale" if minute - 1 in samples else "_"
            for minute in range(self._minute)
        )
