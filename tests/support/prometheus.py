"""A client for Prometheus, and the alert rules that it loads."""

import json
import re
import time
from pathlib import Path

import httpx
import yaml

from tests.support import services

CONF = Path(__file__).resolve().parents[2] / "conf"
RULES = CONF / "prometheus-alerts.yaml"
VARIABLES = {"$job": "jjq", "$topic": ".*", "$__rate_interval": "1m"}


class Prometheus(services.Server):
    """Scrapes one broker, and evaluates the rules as they are and in a faster copy."""

    program = "prometheus"

    def __init__(self, target, token, interval="1s"):
        super().__init__()
        self._job = {
            "job_name": "jjq",
            "scrape_interval": interval,
            "scrape_timeout": interval,
            "authorization": {"credentials": token} if token else None,
            "static_configs": [{"targets": [target]}],
        }

    def prepare(self):
        groups = yaml.safe_load(re.sub(r"(offset |increase)15m", r"\g<1>3s", RULES.read_text(encoding="utf-8")))
        for group in groups["groups"]:
            group["rules"] = [rule | {"for": "0s"} if "for" in rule else rule for rule in group["rules"]]
        (self.directory / "faster.yaml").write_text(json.dumps(groups))
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES), "faster.yaml"],
            "scrape_configs": [self._job],
        }
        (self.directory / "prometheus.yaml").write_text(json.dumps(config))

    def arguments(self):
        address = f"{services.HOST}:{self.port}"
        return ["--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]

    def is_ready(self):
        return super().is_ready() and self._get("/-/ready").is_success

    def _get(self, path, **parameters):
        return httpx.get(f"http://{services.HOST}:{self.port}{path}", params=parameters, timeout=60, trust_env=False)

    def api(self, path, **parameters):
        answer = self._get(f"/api/v1/{path}", **parameters).json()
        assert answer["status"] == "success", (parameters, answer)
        return answer["data"]

    def query(self, expression):
        for name, value in VARIABLES.items():
            expression = expression.replace(name, value)
        return self.api("query", query=expression)["result"]

    def rules(self, file):
        return [rule for each in self.api("rules")["groups"] if each["file"].endswith(file) for rule in each["rules"]]


def eventually(read, expected):
    deadline = time.monotonic() + 90
    while (found := read()) != expected and time.monotonic() < deadline:
        time.sleep(0.5)
    assert found == expected
