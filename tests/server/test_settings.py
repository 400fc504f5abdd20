"""Broker settings: their sources, validation and documentation."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from jjq.cli.serve import serve
from jjq.errors import InvalidArgument, StoreError
from jjq.pipe_settings import REGISTRY_TOKEN, REGISTRY_USER_INFO
from jjq.server.http.app import all_operations
from jjq.server.settings import FIELDS, ServerSettings, from_environment, load

ROOT = Path(__file__).resolve().parents[2]
CONFIG = ROOT / "conf" / "jjq.toml"
# One wrong value for each setting that has any.
WRONG = {
    "maintenance": "perhaps",
    "pipes": "perhaps",
    "child_processes": 257,
    "shared_core": "perhaps",
    "store": 7, "host": "", "flight": "perhaps", "flight_port": 65536, "http": 2, "http_port": "http", "tls_cert": 1,
    "tls_key": 1, "tls_client_ca": 1, "tokens": [], "allow_insecure": "sure", "auto_create": "x", "hot_bytes": "lots",
    "max_request_bytes": 0, "request_memory_bytes": "-1", "max_record_bytes": "-1", "max_object_bytes": 0, "max_connections": 0, "max_subscriptions": 1.5,
    "buffer_bytes": "10 apples", "token_records_per_s": 0, "token_bytes_per_s": "fast", "heartbeat_s": "never",
    "stop_grace_s": -1, "events_topic": "a b", "events_segments": 0, "events_segment_bytes": 17,
    "default_partitions": 1025, "compact_history": "soon", "group_retention": "soon", "group_session_timeout_s": 0,
    "max_transaction_bytes": 0, "max_transaction_timeout_s": 604_801, "max_open_transactions": 0,
    "origins": ["example.org"], "audit_log": 3, "log_level": "loud", "nsq_port": 65536, "data": 7,
    "advertise_host": 7, "advertise_flight_port": 65536, "cache_bytes": "lots", "kafka_port": 65536,
    "second_kafka_port": 65536,
    "advertise_second_kafka_host": "broker:29092",
    "advertise_second_kafka_port": 0,
    "advertise_kafka_port": 0,
}  # fmt: skip


def settings(**given: object) -> ServerSettings:
    return load(given, {}, None)


# --- where they come from --------------------------------------------------------------------------------------------


def test_precedence_is_flag_then_environment_then_file_then_default(tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text('host = "10.0.0.1"\nflight_port = 1\nhttp_port = 2\n')
    environment = {"JJQ_FLIGHT_PORT": "3", "JJQ_HTTP_PORT": "4"}
    found = load({"http_port": 5}, environment, config)
    assert (found.heartbeat_s, found.host, found.flight_port, found.http_port) == (15.0, "10.0.0.1", 3, 5)


def test_a_setting_may_be_text_everywhere_and_sizes_may_have_units(tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text(
        'buffer_bytes = "2MB"\nhot_bytes = 4096\norigins = ["https://a.example", "https://b.example:8443"]\n'
    )
    found = load(
        {"http": "no", "token_bytes_per_s": "1 KiB"}, {"JJQ_ORIGINS": "https://c.example, http://d.example"}, config
    )
    assert (found.buffer_bytes, found.hot_bytes, found.http, found.token_bytes_per_s) == (2 << 20, 4096, False, 1024)
    assert found.origins == ("https://c.example", "http://d.example")


def test_none_clears_a_value_from_a_lower_priority_source() -> None:
    assert load({"token_records_per_s": "none"}, {"JJQ_TOKEN_RECORDS_PER_S": "5"}, None).token_records_per_s is None


def test_paths_are_relative_to_the_config_file_or_the_working_directory(tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text('store = "data"\ntls_cert = "/etc/cert.pem"\n')
    found = load({"tls_key": "key.pem"}, {}, config)
    assert (found.store, found.tls_cert, found.tls_key) == (
        tmp_path / "data", Path("/etc/cert.pem"), Path("key.pem"),
    )  # fmt: skip


@pytest.mark.parametrize("name", ["store", "tls_key", "audit_log"])
def test_path_that_needs_shell_expansion_is_refused_in_every_source(name: str, tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text(f'{name} = "~/there"')
    for load_it, where in (
        (lambda: load({}, {}, config), f"{config}, {name}"),
        (lambda: load({}, {f"JJQ_{name.upper()}": "~/there"}), f"JJQ_{name.upper()}"),
        (lambda: load({name: Path("~/there")}, {}), f"--{name.replace('_', '-')}"),
    ):
        with pytest.raises(InvalidArgument, match=re.escape(f"{where}: '~/there' begins with ~")):
            load_it()


def test_token_file_defaults_to_the_store_directory() -> None:
    assert settings(store="data").tokens_file == Path("data/tokens.json")
    assert settings(store="data", tokens="t.json").tokens_file == Path("t.json")


# --- what is refused -------------------------------------------------------------------------------------------------


def test_unknown_file_key_suggests_the_closest_name(tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text("flight_prot = 1\n")
    with pytest.raises(InvalidArgument, match=r"'flight_prot'.*jjq.toml.*flight_port\?"):
        load({}, {}, config)


def test_unknown_environment_variable_suggests_the_closest_name() -> None:
    with pytest.raises(InvalidArgument, match=r"JJQ_HTTP_PROT.*JJQ_HTTP_PORT\?"):
        from_environment({"JJQ_HTTP_PROT": "80"})


def test_variables_that_are_not_settings_are_ignored() -> None:
    others = ("PATH", "JJQ_TOKEN", "JJQ_BROKER", "JJQ_CONFIG", "JJQ_DEBUG", "JJQ_TLS_CA", "JJQ_CLIENT_CERT")
    links = ("JJQ_SERVICE_HOST", "JJQ_SERVICE_PORT_HTTP", "JJQ_PORT_4750_TCP_ADDR", "JJQ_PORT_4750_TCP")
    urls = dict.fromkeys(("JJQ_PORT", "JJQ_HEADLESS_PORT"), "tcp://10.0.0.1:4750")
    assert from_environment(dict.fromkeys((*others, *links), "x") | urls) == {}


@pytest.mark.parametrize(
    ("variable", "hint"),
    [("JJQ_HTPP_PORT", "did you mean JJQ_HTTP_PORT?"), ("JJQ_PORT", "did you mean JJQ_FLIGHT_PORT or JJQ_HTTP_PORT?")],
)
def test_port_that_is_not_an_address_is_not_mistaken_for_a_kubernetes_variable(variable: str, hint: str) -> None:
    with pytest.raises(InvalidArgument, match=rf"{variable}.*{re.escape(hint)}"):
        from_environment({variable: "8080"})


@pytest.mark.parametrize("name", FIELDS)
def test_invalid_value_is_refused_in_every_source(name: str, tmp_path: Path) -> None:
    value = WRONG[name]
    with pytest.raises(InvalidArgument):
        load({name: value}, {}, None)
    if isinstance(value, str):
        with pytest.raises(InvalidArgument):
            load({}, {f"JJQ_{name.upper()}": value}, None)
    config = tmp_path / "jjq.toml"
    shown = f'"{value}"' if isinstance(value, str) else str(value)
    config.write_text(f"{name} = {shown}\n".replace("'", '"'))
    with pytest.raises(InvalidArgument):
        load({}, {}, config)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"tls_cert": "c"}, "tls_key"), ({"tls_key": "k"}, "tls_key"),
        ({"tls_client_ca": "c"}, "needs tls_cert"), ({"flight": False, "http": False}, "nothing to serve"),
        ({"flight_port": 4751}, "4751"),
        ({"flight_port": "x"}, "--flight-port: "), ({"hot_bytes": "1 apple"}, "--hot-bytes: '1 apple'"),
    ],
)  # fmt: skip
def test_conflicting_settings_are_refused_with_advice(given: dict[str, object], said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        settings(**given)


def test_missing_or_malformed_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"nothing\.toml"):
        load({}, {}, tmp_path / "nothing.toml")
    (tmp_path / "broken.toml").write_bytes(b"host = \xff")
    with pytest.raises(InvalidArgument, match=r"broken\.toml"):
        load({}, {}, tmp_path / "broken.toml")
    with pytest.raises(StoreError, match="Is a directory"):
        load({}, {}, CONFIG.parent)  # on ext4, a directory reports the largest possible size


@pytest.mark.parametrize(
    ("host", "is_loopback"),
    [
        ("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("localhost", True), ("0.0.0.0", False), ("::", False),
        ("192.168.1.1", False), ("example.org", False), ("localhost.example.org", False),
    ],
)  # fmt: skip
def test_only_addresses_of_this_machine_are_loopback(host: str, is_loopback: bool) -> None:
    assert settings(host=host).on_loopback is is_loopback


# --- what is written of them -----------------------------------------------------------------------------------------


def entries() -> list[tuple[list[str], str, str, bool]]:
    """(comment, key, value, whether it is set) for each key in conf/jjq.toml. A key follows its comment."""
    found, comment = [], []
    for line in CONFIG.read_text(encoding="utf-8").splitlines():
        match = re.fullmatch(r"(#)?(\w+) = (.*)", line)
        if match:
            found.append((comment, match.group(2), match.group(3), match.group(1) is None))
            comment = []
        else:
            comment = [*comment, line.removeprefix("# ")] if line.startswith("# ") else []
    return found


def test_sample_file_has_every_key_once_with_its_description() -> None:
    assert [(" ".join(comment), key) for comment, key, _, _ in entries()] == [
        (field.metadata["about"], name) for name, field in FIELDS.items()
    ]


def test_unmodified_sample_file_changes_nothing() -> None:
    written = {key: tomllib.loads(f"x = {value}")["x"] for _, key, value, is_set in entries() if is_set}
    assert load({}, {}, CONFIG) == load({}, {}, None)
    optional = {name for name, field in FIELDS.items() if field.default is None}
    assert set(written) == set(FIELDS) - optional - {"store"}


def test_commented_out_sample_values_are_valid(tmp_path: Path) -> None:
    all_set = tmp_path / "jjq.toml"
    all_set.write_text("\n".join(f"{key} = {value}" for _, key, value, _ in entries()))
    assert {name for name in FIELDS if getattr(load({}, {}, all_set), name) is None} == set()


# --- how it is deployed ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("jjq.service", {"JJQ_STORE"}), ("Containerfile", {"JJQ_STORE", "JJQ_HOST", "JJQ_KAFKA_PORT"}),
        ("kubernetes.yaml", {"JJQ_STORE", "JJQ_HOST", "JJQ_TOKENS", "JJQ_TLS_CERT", "JJQ_TLS_KEY", "JJQ_KAFKA_PORT",
                             "JJQ_ADVERTISE_HOST", "JJQ_CHILD_PROCESSES"}),
    ],
)  # fmt: skip
def test_service_files_set_only_known_settings(name: str, wanted: set[str]) -> None:
    text = (ROOT / "conf" / name).read_text(encoding="utf-8")
    found = set(re.findall(r"\bJJQ_\w+", text))
    assert found == wanted
    assert len(from_environment(dict.fromkeys(found, "1"))) == len(wanted)


def test_service_files_use_only_known_options() -> None:
    known = {option for each in serve.params for option in each.opts + each.secondary_opts}
    for name in ("jjq.service", "Containerfile", "kubernetes.yaml"):
        text = (ROOT / "conf" / name).read_text(encoding="utf-8")
        commands = re.findall(r"\bjjq serve([^\n#]*)", text)
        assert {option for each in commands for option in re.findall(r"--[\w-]+", each)} <= known


def test_pod_probes_existing_routes_and_runs_as_the_image_user() -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed")
    _, stateful = yaml.safe_load_all((ROOT / "conf" / "kubernetes.yaml").read_text(encoding="utf-8"))
    pod = stateful["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    paths = {operation.path for operation in all_operations()}
    ports = {each["name"] for each in container["ports"]}
    for name in ("startupProbe", "livenessProbe", "readinessProbe"):
        (how,) = (each for each in container[name].values() if isinstance(each, dict))
        assert how["port"] in ports
        assert how.get("path", "/healthz") in paths
    image = (ROOT / "conf" / "Containerfile").read_text(encoding="utf-8")
    assert f"USER {pod['securityContext']['runAsUser']}\n" in image
    assert f"--gid {pod['securityContext']['runAsGroup']} jjq" in image
    assert container["image"] == "jjq:VERSION"  # the version is in one file, and users set the name of their image
    assert f"EXPOSE {' '.join(str(each['containerPort']) for each in container['ports'])}\n" in image


def test_unit_allows_writing_to_the_sample_audit_log_path() -> None:
    (place,) = re.findall(r'(?m)^#audit_log = "(.+)"$', CONFIG.read_text(encoding="utf-8"))
    unit = (ROOT / "conf" / "jjq.service").read_text(encoding="utf-8")
    (directory,) = re.findall(r"(?m)^LogsDirectory=(.+)$", unit)
    assert Path(place).parent == Path("/var/log") / directory


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd here")
def test_systemd_finds_nothing_wrong_with_the_unit(tmp_path: Path) -> None:
    text = (ROOT / "conf" / "jjq.service").read_text(encoding="utf-8")
    unit = tmp_path / "jjq.service"
    unit.write_text(re.sub(r"(?m)^ExecStart=\S+", f"ExecStart={sys.executable}", text))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "jjq.service" in line]) == (0, [])


def test_the_pod_and_its_service_listen_where_the_broker_does() -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed")
    service, stateful = yaml.safe_load_all((ROOT / "conf" / "kubernetes.yaml").read_text(encoding="utf-8"))
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    default = load({}, {}, None)
    assert ports == {"flight": default.flight_port, "http": default.http_port, "kafka": 9092}
    assert {each["targetPort"]: each["port"] for each in service["spec"]["ports"]} == ports
    assert stateful["spec"]["replicas"] == 1
    assert stateful["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] > default.stop_grace_s
    mounted = {each["mountPath"] for each in container["volumeMounts"]}
    for each in container["env"]:
        if each.get("value", "").startswith("/"):
            assert any(each["value"].startswith(f"{path}/") for path in mounted), each


def test_registry_credentials_are_allowed_in_the_environment() -> None:
    assert from_environment({REGISTRY_USER_INFO: "me:secret", REGISTRY_TOKEN: "secret"}) == {}


def test_the_file_may_start_with_a_byte_order_mark(tmp_path: Path) -> None:
    config = tmp_path / "jjq.toml"
    config.write_text("flight_port = 1\n", encoding="utf-8-sig")
    assert load({}, {}, config).flight_port == 1
