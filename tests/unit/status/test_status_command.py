# SPDX-License-Identifier: Apache-2.0
"""``umbp status`` on pages of metrics that a local server gives."""

import contextlib
import email.utils
import http.server
import json
import re
import subprocess
import sys
import threading
import time

import pytest
from cli_calls import usage_error
from ports import free_port

from umbp.backends.records import DISK_IS_STORE, DISK_READ_RATE
from umbp.check.reaching import root_url
from umbp.cli import status as command
from umbp.cli.main import main
from umbp.connector.reporting.faults import LATELY_S, Fault
from umbp.connector.reporting.info import ENGINE_COUNT, INFO, EngineInfo
from umbp.connector.reporting.metric_table import METRICS, prefilled
from umbp.connector.reporting.recent import RecentTraffic
from umbp.connector.reporting.size_verdict import SizeVerdict
from umbp.status import pages

NOW_S = 1_500_000_000  # The server's clock is far from this host's.
POOL = {"pool_capacity_bytes": 1 << 30, "pool_used_bytes": 3 << 28}
IN_USE = {"lookups": 9, "tokens_stored": 640}


def traffic(capacity=370, other=630, on_gpu=1600, restored=1400):
    counts = {"tokens_on_gpu": on_gpu, "tokens_loaded": restored, "tokens_restored": restored}
    return counts | {prefilled("capacity"): capacity, prefilled("other"): other}


def page(values, *, prefix="vllm:", is_old=False, seen_s=NOW_S, **own):
    """Returns the metrics of an engine with these reported values."""
    values = {"epoch": 7, "prefill_tokens_per_s": 100, "tokens_restored": 0} | values
    if is_old:
        del values["prefill_tokens_per_s"]
    else:
        values |= RecentTraffic(wall_clock=lambda: seen_s).update(values, 0)
    own = {"model_name": "m", "engine": "0"} | own
    backend = own.pop("backend", "memory")

    def line(name, value, **labels):
        text = ",".join(f'{key}="{one}"' for key, one in (own | labels).items())
        return f"# HELP {prefix}{name} Words.\n{prefix}{name}{{{text}}} {float(value)}\n"

    sources = {
        "local_cache_hit": values.get("tokens_on_gpu", 0),
        "external_kv_transfer": values.get("tokens_loaded", 0),
        "local_compute": sum(values.get(prefilled(one), 0) for one in ("capacity", "other")),
    }
    lines = [line("prompt_tokens_by_source_total", n, source=x) for x, n in sources.items()]
    for metric in METRICS if backend else ():
        for raw in metric.samples.keys() & values.keys():
            labels = dict(zip(metric.labels, metric.samples[raw], strict=True), backend=backend)
            lines.append(line(metric.name.removeprefix("vllm:"), values[raw], **labels))
    return "".join(lines)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        answer = self.server.answers.get(self.path, 404)
        answer = answer(self) if callable(answer) else answer
        if answer is not None:
            self.send_response(answer if isinstance(answer, int) else 200)
            self.end_headers()
            self.wfile.write(b"" if isinstance(answer, int) else answer.encode())

    def date_time_string(self, *_):
        return email.utils.formatdate(NOW_S, usegmt=True)

    def log_message(self, *_):
        pass


@pytest.fixture
def serve(monkeypatch):
    """Returns a URL for each text, status, or function of the request."""
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    monkeypatch.setattr(http.server.ThreadingHTTPServer, "request_queue_size", 128)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.answers = {}
        threading.Thread(target=server.serve_forever, args=[0.01]).start()

        def serve(*answers):
            paths = [f"/{len(server.answers) + at}" for at in range(len(answers))]
            server.answers |= {f"{x}/metrics": one for x, one in zip(paths, answers, strict=True)}
            return [f"http://127.0.0.1:{server.server_port}{path}" for path in paths]

        yield serve
        server.shutdown()


@pytest.fixture
def status(capsys):
    """Returns the JSON, with the exit status and the screen as one line."""

    def run(*arguments):
        code = main(["status", *arguments])
        lines = capsys.readouterr().out.splitlines()
        assert sum(not re.match("[! ] http", one) for one in lines) <= 30  # Beside engines' rows.
        assert all(map(str.isprintable, lines))
        assert main(["status", *arguments, "--json"]) == code
        screen = " ".join(" ".join(lines).split())
        return json.loads(capsys.readouterr().out) | {"exit": code, "screen": screen}

    return run


def test_one_screen_says_whether_umbp_helps(serve, capsys):
    disk = {"disk_capacity_bytes": 8 << 30, "disk_used_bytes": 6 << 30, "disk_is_ok": 1}
    assert main(["status", *serve(page(traffic() | POOL | disk))]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "1 engine: m with the backend memory",
        "",
        "                            last hour of traffic       since the start",
        "Prompt tokens                              4,000                 4,000",
        "  on the GPU                                40 %                  40 %",
        "  restored from the pool                    35 %                  35 %",
        "  prefilled                                 25 %                  25 %",
        "Prefill time saved                          14 s                  14 s",
        "",
        "Pool    75 % of 1 GiB in use",
        "Disk    75 % of 8 GiB in use; state ok",
        "Size    Too small. A larger pool would have restored 37 % of the prefill.",
        f"        {SizeVerdict.TOO_SMALL.next_step}",
        "Faults  None.",
    ]


@pytest.mark.parametrize("ending", ["/", "/v1", "/v1/", "/metrics", "/v1/chat/completions"])
def test_each_form_of_a_url_names_the_same_engine(serve, status, ending):
    (url,) = serve(page(traffic()))
    found = status(url.removeprefix("http://") + ending, url)
    assert [one["name"] for one in found["engines"]] == [url]
    assert not found["unread"]


@pytest.mark.parametrize("root", ["/chat", "/models", "/v1", "/metrics", "/a/completions"])
def test_a_root_path_may_be_named_like_a_route(root):
    for route in ("/metrics", "/v1", "/v1/models", "/v1/chat/completions/"):
        assert root_url(f"gateway{root}{route}") == f"http://gateway{root}"


@pytest.mark.parametrize("zone", [" GMT", " -0000", " +0000", ""])
def test_a_date_without_a_zone_is_in_utc(serve, monkeypatch, zone):
    date = email.utils.formatdate(NOW_S, usegmt=True).removesuffix(" GMT") + zone
    monkeypatch.setattr(Handler, "date_time_string", lambda *_: date)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "PST8")
            time.tzset()
            (found,) = pages.fetch_pages(serve(""), "", 30)
    finally:
        time.tzset()
    assert found.time_s == NOW_S


def test_engines_are_summed_and_one_that_differs_is_named(serve, status):
    fine = traffic(10, 990) | POOL
    fast = page(fine | {"prefill_tokens_per_s": 1400}, engine="1")
    urls = serve(page(fine) + fast, page(traffic(20, 80) | POOL))
    found = status(*urls)
    assert found["since_start"] == found["last_hour"]
    assert found["last_hour"]["prompt_tokens"]["pool"] == 3 * 1400
    assert found["last_hour"]["saved_seconds"] == 14 + 1 + 14
    assert found["pool"] == {"count": 3, "capacity_bytes": 3 << 30, "used_bytes": 9 << 28}
    assert found["size"]["verdict"] == "large_enough"
    assert f"Judged alone: too small for {urls[1]}." in found["screen"]


def test_a_fault_of_many_engines_is_said_once(serve, status):
    found = status(*serve(*[page(traffic() | POOL | {"lookups_failed": 1})] * 64))
    assert len(found["faults"][0]["engines"]) == 64
    assert "and 61 more" in found["screen"]


def info(start_s=100, *, backend="memory", model="m", engine=0, **labels):
    labels = EngineInfo("0.18.0", "aaaa", "1", "none")._asdict() | {ENGINE_COUNT: 1} | labels
    text = "".join(f',{name}="{one}"' for name, one in labels.items())
    return f'{INFO}{{model_name="{model}",engine="{engine}",backend="{backend}"{text}}} {start_s}\n'


USUAL = traffic(0, 1000) | POOL | IN_USE


@pytest.mark.parametrize(
    ("odd", "marks"),
    [
        (page(USUAL) + info(), []),
        (page(USUAL | traffic(0, 1400, 1500, 1100)) + info(), []),
        (page(USUAL, model_name="b") + info(model="b", namespace="b"), []),
        (page(USUAL) + info(version="0.19.0"), ["other version"]),
        (page(USUAL), ["other version"]),
        (page(USUAL) + info(namespace="bbbb"), ["other namespace"]),
        (page(USUAL | {"shares_no_kv": 1}) + info(namespace="cccc"), ["shares no KV"]),
        (page(USUAL, backend="embedded") + info(backend="embedded"), ["other backend"]),
        (page(USUAL | traffic(0, 3300, 700, 0)) + info(), ["restores nothing", "prefills more"]),
        (page(USUAL | traffic(0, 0, 0, 0)) + info(), ["gets no requests"]),
        (page(USUAL | {"lookups_failed": 1}) + info(), ["has a fault"]),
    ],
    ids=lambda one: "" if isinstance(one, str) else " ".join(one),
)
def test_each_replica_has_a_row_and_only_one_that_stands_out_a_mark(serve, status, odd, marks):
    urls = serve(*[page(USUAL) + info()] * 19, odd)
    found = status(*urls)
    assert [one["marks"] for one in found["engines"]] == [[]] * 19 + [marks]
    assert found["engines"][0]["prompt_tokens"]["prefill"] == 1000
    assert all(f"{url} 0.18.0 aaaa 4,000 40 % 35 % 25 %" in found["screen"] for url in urls[:19])
    assert (f"! {urls[19]} " in found["screen"]) == bool(marks) == ("!" in found["screen"])
    assert "routing" not in found["screen"]


def test_of_two_replicas_that_differ_both_are_marked(serve, status):
    found = status(*serve(page(USUAL) + info(), page(USUAL) + info(namespace="bbbb")))
    assert [one["marks"] for one in found["engines"]] == [["other namespace"]] * 2


@pytest.mark.parametrize("capacity", [0, 500])
def test_routing_is_a_possible_cause_of_much_new_text(serve, status, capacity):
    found = status(*serve(*[page(USUAL | traffic(capacity, 5700))] * 2))
    assert "the routing may send" in found["screen"]


@pytest.mark.parametrize(
    ("name", "mark"), [("tokens_stored", "stores nothing"), ("lookups", "looks nothing up")]
)
def test_an_engine_that_does_not_use_its_pool_denies_no_reuse(serve, status, name, mark):
    found = status(*serve(page(USUAL | traffic(0, 8000, 1800, 0) | {name: 0})))
    assert (found["size"]["verdict"], found["engines"][0]["marks"]) == ("unknown", [mark])
    assert (len(found["notes"]), "a time or an id" in found["screen"]) == (1, False)


@pytest.mark.parametrize(
    "ended",
    [
        page(POOL | {"epoch": 8}, backend="embedded") + info(99, backend="embedded"),
        page(POOL, model_name="old") + info(99, model="old"),
        page(POOL, rank=1).replace("umbp_size", "x") + info(99, ranks="2"),
        page({"disk_capacity_bytes": 9, "disk_is_off": 1}) + info(99, lower_tier="disk"),
        page(POOL, backend="embedded"),
        page(POOL, engine=1) + info(99, engine=1, engines=2),
        page(POOL, engine=1),
    ],
    ids=["backend", "model", "rank", "disk", "earlier release", "engine", "earlier engine"],
)
def test_the_gauges_of_an_earlier_start_do_not_count(serve, status, ended):
    found = status(*serve(page(USUAL) + info() + ended))
    assert [(one["model"], one["backend"]) for one in found["engines"]] == [("m", "memory")]
    assert (found["pool"]["capacity_bytes"], found["disk"], found["disk_states"]) == (
        1 << 30,
        None,
        [],
    )


def test_engines_that_start_one_after_another_all_count(serve, status):
    both = (page(POOL, engine=at) + info(100 - at, engine=at, engines=2) for at in range(2))
    assert len(status(*serve("".join(both)))["engines"]) == 2


def test_both_connectors_of_one_engine_count(serve, status):
    both = page(POOL) + info() + page(POOL, backend="embedded") + info(backend="embedded")
    assert status(*serve(both))["pool"]["capacity_bytes"] == 2 << 30


def test_the_engines_of_a_standalone_server_count_its_pool_once(serve, status):
    found = status(*serve(*[page({"pool_capacity_bytes": 1024}, backend="standalone")] * 2))
    assert found["pool"] == {"count": 1, "capacity_bytes": 1024, "used_bytes": None}
    assert "No requests yet" in found["screen"]


@pytest.mark.parametrize(("pools", "note"), [(0, "give the URLs of all"), (1, ""), (2, "2 pools")])
def test_engines_of_shared_should_report_one_pool(serve, status, pools, note):
    urls = serve(*(page(POOL if at < pools else {}, backend="shared") for at in range(3)))
    assert [note in one for one in status(*urls)["notes"]] == [True] * bool(note)


@pytest.mark.parametrize(
    ("gauges", "words"),
    [
        (
            {"disk_unadopted_bytes": 3 << 30},
            r"3 GiB .* no plugin or program .* \"disk_adopt\": true",
        ),
        ({"shares_no_kv": 1}, "share no KV .* key_namespace"),
    ],
    ids=["old KV", "random namespace"],
)
def test_a_note_says_why_a_disk_restores_nothing(serve, status, gauges, words):
    found = status(*serve(page(POOL | gauges), page(POOL | dict.fromkeys(gauges, 0))))
    (note,) = found["notes"]
    assert re.match(f"1 of 2 engines .*{words}", note)


@pytest.mark.parametrize("on_gpu", [0, 200])
def test_prompts_that_part_early_lead_to_umbp_explain(serve, status, on_gpu):
    values = traffic(0, 800, on_gpu, 0) | {"tokens_found_after_seconds": on_gpu} | IN_USE
    assert status(*serve(page(values | POOL)))["screen"].count("run `umbp explain`") == 1


def test_a_held_disk_is_named_and_no_prompt_is_blamed(serve, status):
    found = status(*serve(page({prefilled("unknown"): 800, "disk_is_held": 1} | POOL)))
    assert "Disk state held" in found["screen"]
    assert Fault.DISK_UNUSED.rule.next_step in found["screen"]
    assert "explain" not in found["screen"]


STORE = {DISK_IS_STORE: 1, "disk_capacity_bytes": 8 << 30, "disk_used_bytes": 6 << 30}


def test_all_ranks_and_replicas_count_their_store_once(serve, status):
    def rank(number, rate):
        values = STORE | {"disk_is_ok": 1, DISK_READ_RATE: rate << 30}
        return page(traffic() | values | {"tokens_from_disk": 700}, rank=number)

    found = status(*serve(rank(0, 2) + rank(1, 2), rank(0, 3), rank(0, 0)))
    assert found["store"]["fill"] == {"count": 1, "capacity_bytes": 8 << 30, "used_bytes": 6 << 30}
    line = "Store 75 % of 8 GiB in use by all hosts; reads 2 GiB to 3 GiB/s; state ok"
    assert line in found["screen"]
    assert "restored from the store" in found["screen"]
    assert "disk" not in found["screen"].partition("Size")[0].lower()


def test_two_stores_are_summed(serve, status):
    urls = serve(*(page(STORE) + info(lower_tier=f"store {name}") for name in "aab"))
    assert status(*urls)["store"]["fill"] == {
        "count": 2,
        "capacity_bytes": 16 << 30,
        "used_bytes": 12 << 30,
    }


def test_a_disk_and_a_store_that_is_down_are_told_apart(serve, status):
    disk = {"disk_capacity_bytes": 4096, "disk_used_bytes": 1024, "disk_is_ok": 1}
    found = status(*serve(page(disk), page({"disk_is_store": 1, "disk_is_stalled": 1})))
    assert "Disk 25 % of 4 KiB in use; state ok Store state stalled" in found["screen"]


def test_a_store_that_is_too_slow_is_a_fault_and_explains_the_misses(serve, status):
    found = status(*serve(page(traffic() | POOL | STORE | {"disk_is_too_slow": 1})))
    assert (found["exit"], found["store"]["states"]) == (1, ["too_slow"])
    assert [one["name"] for one in found["faults"]] == ["UmbpStoreTooSlow"]
    assert found["size"]["verdict"] == "disk_reads_slowly"


@pytest.mark.parametrize(("age_s", "code"), [(LATELY_S - 1, 1), (3 * 3600, 0)])
def test_only_a_recent_fault_gets_a_next_step_and_fails(serve, status, age_s, code):
    found = status(*serve(page(traffic() | {"leases_stalled": 1}, seen_s=NOW_S - age_s)))
    (fault,) = found["faults" if code else "earlier_faults"]
    assert (fault["name"], fault["seconds_ago"]) == ("UmbpTransferStalled", age_s)
    assert found["exit"] == code == (fault["next_step"] in found["screen"])
    assert code or "None. Earlier: UmbpTransferStalled (3.0 h ago)" in found["screen"]


def test_an_older_engine_gets_what_its_metrics_tell(serve, status):
    found = status(*serve(page(traffic() | POOL | {"lookups_expired": 2}, is_old=True)))
    assert found["since_start"]["prompt_tokens"]["pool"] == 1400
    assert found["last_hour"] is found["size"] is found["since_start"]["saved_seconds"] is None
    assert "UmbpLookupsExpire, since the start" in found["screen"]
    assert "before 0.15" in found["screen"]


def test_rays_page_has_replicas_that_run_and_counters_of_one_that_has_ended(serve, status):
    one, other, ended = (
        page(traffic() | {"leases_stalled": 1e-30}, prefix="ray_vllm_", is_old=True, WorkerId=name)
        for name in "abc"
    )
    ended = "\n".join(line for line in ended.splitlines() if "_total" in line)
    found = status(*serve(one + other + ended))
    assert len({one["name"] for one in found["engines"]}) == 2
    assert (found["since_start"]["prompt_tokens"]["gpu"], found["faults"]) == (3200, [])


def drips(request):
    request.send_response(200)
    request.end_headers()
    with contextlib.suppress(OSError):
        while True:
            request.wfile.write(b"#")
            time.sleep(0.05)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (404, "answers 404 (Not Found); give the URL of vllm serve"),
        (401, "set VLLM_API_KEY"),
        (lambda _: None, "the connection broke"),
        pytest.param(drips, "no answer in time", marks=pytest.mark.slow),
        ("<html>\0</html>", "no metrics of an engine"),
        ("python_info 1\n", "--disable-log-stats"),
        ('vllm:umbp_epoch{engine="0 7\n', "not in Prometheus' format"),
        ("#" * 2**21, "longer than 1 MiB"),
        (page(traffic(restored=0), backend=""), "no metrics of umbp; check its"),
        (page(traffic(), backend=""), "a connector has loaded 35 % of its prompts"),
    ],
    ids=lambda one: one[:20] if isinstance(one, str) else None,
)
def test_a_server_that_tells_nothing_gets_one_line(serve, capsys, monkeypatch, answer, said):
    monkeypatch.setattr(pages, "PAGE_BYTES", 1 << 20)
    (url,) = serve(answer)
    line = usage_error(capsys, "status", url, f"--timeout={1 if answer is drips else 60}")
    assert line.startswith(f"umbp status: {url}: ")
    assert said in line


def test_a_server_that_is_down_leaves_the_others(serve, status):
    down = f"http://127.0.0.1:{free_port()}"
    found = status(down, *serve(page(traffic())))
    assert (found["exit"], len(found["engines"])) == (1, 1)
    assert f"Unread {down}: cannot connect (Connection refused)" in found["screen"]


def test_the_key_is_sent(serve, status, monkeypatch):
    urls = serve(lambda one: page({}) if one.headers["Authorization"] == "Bearer k" else 403)
    monkeypatch.setenv("VLLM_API_KEY", "k\n")
    assert status(*urls)["exit"] == 0


def test_odd_names_and_values_stay_harmless(serve, status):
    text = page(traffic() | POOL, model_name='\x1b[2J\\n\\"')
    for value in ("NaN", "+Inf", "-1", "1e300"):
        text += page({"pool_used_bytes": value, "leases_stalled": value}, is_old=True, engine=value)
    text += 'vllm:umbp_size_verdict{engine="0",model_name="m",verdict="of a later release"} 9e9\n'
    found = status(*serve(text))
    assert (found["size"]["verdict"], found["faults"]) == ("too_small", [])


def test_watching_goes_on_through_a_restart(serve, capsys, monkeypatch):
    answers = [page(traffic()), 503, page({})]

    def sleep(_):
        if not answers:
            raise KeyboardInterrupt

    monkeypatch.setattr(command.time, "sleep", sleep)
    assert main(["status", *serve(lambda _: answers.pop(0)), "--watch", "--json"]) == 130
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [one["since_start"]["prompt_tokens"]["gpu"] for one in found] == [1600, 0, 0]
    assert [len(one["unread"]) for one in found] == [0, 1, 0]


def test_it_imports_no_heavy_package(serve):
    code = "import sys; from umbp.cli.main import main; main(sys.argv[1:]); print(*sys.modules)"
    arguments = [sys.executable, "-c", code, "status", *serve(page({}))]
    words = subprocess.run(arguments, capture_output=True, text=True, check=True).stdout.split()
    assert "aiohttp" in words
    assert not {"vllm", "torch", "numpy"} & set(words)
