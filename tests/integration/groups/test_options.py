"""papilio.Options and the environment: every field, every bad value, named clearly."""

import dataclasses

import pytest
import torch.distributed as dist
from cluster import Cluster

import papilio
from papilio import _environment, _options
from papilio._backend.monitoring import _metrics
from papilio._backend.runtime import _secret

pytestmark = pytest.mark.quick

BAD = [
    ("mode", "sloppy", "'bounded'"),
    ("mode", 3, "'bounded'"),
    ("patience", -1.0, "0.05"),
    ("patience", "soon", "0.05"),
    ("patience", float("nan"), "0.05"),
    ("patience", True, "0.05"),
    ("fallback", "one", "'zero'"),
    ("slow_strikes", 0, "1"),
    ("slow_strikes", 2.5, "1"),
    ("blacklist_seconds", 0, "3600"),
    ("min_peers", 0, "1"),
    ("quorum", "some", "'live'"),
    ("weight", -0.5, "0"),
    ("weight", float("inf"), "0"),
    ("fingerprint", 5, "string"),
    ("nonfinite", "keep", "'drop'"),
    ("codec", "zip", "'raw'"),
    ("integrity", "none", "'payload'"),
    ("transport", "carrier pigeon", "'auto'"),
    ("gpu_direct", "yes", "'auto'"),
    ("hierarchy", "host", "'auto', 'off'"),
    ("interface", 7, "string"),
    ("report_history", 0, "1"),
]


def test_defaults_are_those_of_the_documentation():
    options = papilio.Options().validate()
    assert (options.mode, options.patience, options.fallback) == ("consistent", 5.0, "local")
    assert (options.slow_strikes, options.blacklist_seconds) == (3, 30.0)
    assert (options.min_peers, options.weight, options.report_history) == (1, 1.0, 256)
    assert (options.nonfinite, options.codec, options.integrity) == ("propagate", "raw", "payload")
    assert (options.quorum, options.transport, options.gpu_direct) == ("live", "auto", "auto")
    assert (options.fingerprint, options.interface) == ("", "")


@pytest.mark.parametrize("field,value,allowed", BAD)
def test_bad_value_names_field_value_and_range(field, value, allowed):
    with pytest.raises(ValueError) as caught:
        papilio.Options(**{field: value}).validate()
    text = str(caught.value)
    assert f"Options.{field}" in text and repr(value) in text and allowed in text


def test_a_group_of_more_than_256_ranks_is_refused_before_it_meets():
    store = dist.HashStore()
    with pytest.raises(ValueError, match="group of 257 ranks.*connects every pair"):
        dist.init_process_group("papilio", store=store, rank=1, world_size=257)
    assert store.num_keys() == 0


def test_unknown_option_is_a_type_error():
    with pytest.raises(TypeError, match="patients"):
        papilio.Options(patients=3)


@pytest.mark.parametrize("field", [f.name for f in dataclasses.fields(papilio.Options)])
def test_every_field_has_its_variable(field, monkeypatch):
    default = _options._DEFAULTS[field]
    other = {"mode": "strict", "fallback": "zero", "nonfinite": "drop"}
    other |= {"integrity": "header", "transport": "ucx", "quorum": "live", "codec": "int8"}
    other |= {"hierarchy": "off", "gpu_direct": "off", "substitute": "raise", "encryption": "on"}
    value = other.get(field, "text" if isinstance(default, str) else 2)
    monkeypatch.setenv(f"PAPILIO_{field.upper()}", str(value))
    assert getattr(papilio.Options().validate(), field) == type(default)(value)
    # An explicit field wins.
    explicit = {field: default}
    assert getattr(papilio.Options(**explicit).validate(), field) == default


def test_bad_variable_is_named(monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "much")
    with pytest.raises(ValueError, match="PAPILIO_PATIENCE='much'.*between 0.05 and 3600"):
        papilio.Options().validate()
    monkeypatch.setenv("PAPILIO_LOG", "loud")
    with pytest.raises(ValueError, match="PAPILIO_LOG='loud'.*debug"):
        _options.log_level()


def test_unknown_variable_is_reported_once_with_the_nearest(monkeypatch, caplog):
    monkeypatch.setenv("PAPILIO_PATIENSE", "3")
    monkeypatch.setattr(_options, "_warned", set())
    _options.warn_unknown_variables()
    _options.warn_unknown_variables()
    text = caplog.text
    assert text.count("PAPILIO_PATIENSE") == 1 and "did you mean PAPILIO_PATIENCE?" in text


AS_TYPED = [
    ("PATIENCE", "5s", 5.0),
    ("PATIENCE", " 500 ms\n", 0.5),
    ("PATIENCE", "2,5", 2.5),
    ("PATIENCE", "1 min", 60.0),
    ("PATIENCE", "", 5.0),
    ("SLOW_STRIKES", "4.0", 4),
    ("TRANSPORT", "SHM", "shm"),
    ("TRANSPORT", "  ", "auto"),
    ("HIERARCHY", "False", "off"),
    ("CODEC", "BF16\r\n", "bf16"),
    ("INTERFACE", " eth0 ", "eth0"),
    ("FINGERPRINT", "mode\u0300le ", "mod\u00e8le"),
]


@pytest.mark.parametrize("name,typed,meant", AS_TYPED)
def test_variables_are_read_as_people_type_them(name, typed, meant, monkeypatch):
    monkeypatch.setenv(f"PAPILIO_{name}", typed)
    assert getattr(papilio.Options().validate(), name.lower()) == meant


def test_a_number_that_may_mean_two_things_is_refused(monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "1,500")
    with pytest.raises(ValueError, match="PAPILIO_PATIENCE='1,500'.*may mean 1500 or 1.5"):
        papilio.Options().validate()
    monkeypatch.setenv("PAPILIO_PATIENCE", "")
    with pytest.raises(ValueError, match=r"may mean 1000 or 1"):
        papilio.Options(report_history="1.000").validate()


def test_log_level_switch_and_path(monkeypatch):
    for typed, level in (("INFO", "info"), ("Warning", "warn"), ("", "warn"), ("0", "off")):
        monkeypatch.setenv("PAPILIO_LOG", typed)
        assert _options.log_level() == level
    for typed, on in (("True", True), ("yes ", True), ("0", False), ("No", False), ("", False)):
        monkeypatch.setenv("PAPILIO_REJOIN", typed)
        assert _environment.switch("PAPILIO_REJOIN") is on
    monkeypatch.setenv("PAPILIO_REJOIN", "maybe")
    with pytest.raises(ValueError, match="PAPILIO_REJOIN='maybe'"):
        _environment.switch("PAPILIO_REJOIN")
    monkeypatch.setenv("HOME", "/srv/zoë")
    monkeypatch.setenv("PAPILIO_EVENTS_FILE", "~/a job.jsonl\n")
    assert _environment.path("PAPILIO_EVENTS_FILE") == "/srv/zoë/a job.jsonl"


SECRET = "correct-hörse Battery"
SAVED = [
    SECRET.encode(),
    f"{SECRET}\r\n".encode(),
    f"{SECRET}\n".encode("utf-8-sig"),
    f"{SECRET}\r\n".encode("utf-16"),
    f"{SECRET}\r\n".encode("utf-16-le"),
    f"{SECRET}\r\n".encode("utf-16-be"),
    f"{SECRET}\n".encode("utf-32"),
    f"\n  {SECRET} \t\n\n".encode(),
    SECRET.encode("cp1252"),
    SECRET.replace("ö", "o\u0308").encode(),
]


def test_one_secret_however_it_was_saved():
    assert {_secret.normal(data) for data in SAVED} == {SECRET}


def test_secrets_that_differ_stay_different():
    pem = "-----BEGIN KEY-----\n{}\n-----END KEY-----\n"
    keys = [bytes(range(start, start + 32)) for start in (0, 1, 150, 200)]
    texts = ["correct", "Correct", "cor rect", "cor\nrect", pem.format("a"), pem.format("b")]
    found = {_secret.normal(data) for data in keys + [text.encode() for text in texts]}
    assert len(found) == len(keys) + len(texts) and "" not in found


def test_a_secret_that_can_not_be_read_is_an_error(monkeypatch, tmp_path):
    monkeypatch.setenv("PAPILIO_SECRET", "\n")
    monkeypatch.setenv("PAPILIO_SECRET_FILE", str(tmp_path))
    with pytest.raises(ValueError, match="can not be read"):
        _secret.given()
    (tmp_path / "empty").write_text("\ufeff \n")
    monkeypatch.setenv("PAPILIO_SECRET_FILE", str(tmp_path / "empty"))
    with pytest.raises(ValueError, match="is empty"):
        _secret.given()


def test_prometheus_text_keeps_all_digits_and_names_each_family_once():
    values = {"bytes.shm.sent": 12345678901.0, "retained_bytes": 0.5, "rounds.local": 0.0}
    assert _metrics.text(values, 'a "b"\n').splitlines() == [
        "# HELP papilio_bytes_shm_sent bytes.shm.sent of papilio.stats()",
        "# TYPE papilio_bytes_shm_sent counter",
        r'papilio_bytes_shm_sent{group="a \"b\"\n"} 12345678901',
        "# HELP papilio_retained_bytes retained_bytes of papilio.stats()",
        "# TYPE papilio_retained_bytes gauge",
        r'papilio_retained_bytes{group="a \"b\"\n"} 0.5',
        "# HELP papilio_rounds_local rounds.local of papilio.stats()",
        "# TYPE papilio_rounds_local counter",
        r'papilio_rounds_local{group="a \"b\"\n"} 0',
    ]


def test_a_group_reports_every_option():
    with Cluster(1, gpu_direct="off") as ranks:
        options = ranks[0].run("result = vars(papilio.options())")
    assert options["gpu_direct"] == "off" and None not in options.values(), options


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"host_backend": "ncll"}, "not a backend that torch.distributed knows"),
        ({"hierarchy": "off", "host_backend": "nccl"}, "needs hierarchy='auto'"),
        ({"host_backend": "papilio"}, "use 'auto', 'nccl' or 'off'"),
    ],
)
def test_an_impossible_host_backend_is_refused(options, named):
    with Cluster(1, init=False) as ranks:
        assert named in ranks[0].call("init", options=options)["text"]


def test_all_ranks_must_name_the_same_host_backend():
    with Cluster(2, init=False) as ranks:
        for rank, backend in zip(ranks, ("auto", "off"), strict=True):
            rank.send("init", options={"host_backend": backend})
        assert all("host_backend='off'" in rank.receive()["text"] for rank in ranks)
