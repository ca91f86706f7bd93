# SPDX-License-Identifier: Apache-2.0
"""``umbp check`` on servers with other sizes, faults and manners than a CPU's vLLM has."""

import asyncio
import io
import itertools
import json
import math
import re
import socket
import subprocess
import sys
from collections import Counter
from unittest import mock

import attrs
import pytest
from aiohttp import web
from cli_calls import usage_error
from fake_vllm import FakeVllm

from umbp.check import batch, chats, sender, server, yardstick
from umbp.cli.main import main

pytestmark = pytest.mark.slow

STATUS = {"right": 0, "wrong": 1, "undecided": 3}
BEFORE_EVICTION = 1 + 3 * 9 + 8
"""The compared answers: a warm-up, three to each prompt, and the first turns."""


@pytest.fixture(autouse=True)
def _no_waits(monkeypatch):
    monkeypatch.setattr(server, "_WATCH_S", 0)
    monkeypatch.setattr(batch, "_PAUSE_S", 0.05)
    monkeypatch.setattr(sender, "_COUNTER_PAUSE_S", 0)
    for module in (chats, yardstick):
        monkeypatch.setattr(module, "ANSWER_TOKENS", 4)
    monkeypatch.delenv("VLLM_API_KEY", raising=False)


@pytest.fixture
def check(capsys):
    """Checks a server, and returns the JSON."""

    def run(fake, *flags):
        with fake.running() as url:
            status = main(["check", url, "--json", "--conversations=8", *flags])
        found = json.loads(capsys.readouterr().out)
        assert status == STATUS[found["verdict"]]
        assert (found["next_step"] is None) == (found["verdict"] == "right")
        return found

    return run


def said(found):
    return f"{found['verdict']}: {found['cause']}; {found['next_step']}"


def test_it_says_what_it_sends_and_shows_its_evidence(capsys):
    fake = FakeVllm(cache=65536, model_tokens=8192)
    with fake.running() as url:
        assert main(["check", f"{url}/v1/"]) == 0
    output, error = capsys.readouterr()
    announced = int(re.search(r"sends about ([\d,]+) tokens", error)[1].replace(",", ""))
    assert sum(one.length for one in fake.requests) == pytest.approx(announced, rel=0.05)
    assert "pushes other KV out of the caches" in error
    restored = sum(one.restored for one in fake.requests if 700 < one.length < 900)
    assert re.search(rf"64 at once +{restored:,} +100% +64/64 +64/64( +[\d.,]+){{5}}\n", output)
    assert re.search(r"needle 8,1\d\d +8,128 +100%", output)
    assert re.search(r"8 chats +2,048 +100% +- +8/8 +- ", output)
    assert "may miss a fault of a few" not in output
    assert output.endswith(
        "\nright: answers from restored KV agree with hits on the GPU, in restores of up to 8,128"
        " tokens, and in second turns\n"
    )


def test_it_says_what_it_can_miss_if_answers_depend_little_on_their_kv(capsys):
    with FakeVllm(spread=0.2).running() as url:
        assert main(["check", url, "--conversations=8"]) == 0
    assert re.search(
        r"KV would move an answer by about 0\.0[4-9]\d+\. The check notices 0\.0150 in many"
        r" answers, and 0\.1500 in a single one\.\nSo on .* may miss a fault of a few\.",
        capsys.readouterr().out,
    )


def test_each_run_has_its_own_salt_and_prompts(check):
    fake = FakeVllm(honours_salt=False)
    salts = []
    for _ in range(2):
        fake.requests.clear()
        assert check(fake)["verdict"] == "right"
        salts.append({one.salt for one in fake.requests})
    assert salts[0].isdisjoint(salts[1])


LONG_BLOCKS = {"block": 12288, "cache": 50_000, "model_tokens": 16384}
SERVERS = {
    "long blocks": {"block": 2000, "cache": 100_000, "model_tokens": 16384},
    "a drafter": {"block": 544, "dropped_blocks": 1, "cache": 16384, "model_tokens": 4096},
    "no tokenizer": {"has_tokenizer": False},
    "a cache that holds less than it says": {"cache": 2048, "reported_cache": 16384},
    "a cache that holds more than it says": {"cache": 8192, "reported_cache": 4096},
    "a connector that ignores the salt": {"honours_salt": False},
    "a pool that is smaller than the GPU's cache": {"cache": 32768, "pool": 12288},
    "answers that vary": {"noise": lambda request: 0.05},
}


@pytest.mark.parametrize("kind", SERVERS)
@pytest.mark.parametrize(("fault", "verdict"), [(0, "right"), (1, "wrong")])
def test_a_fault_decides_the_verdict(check, kind, fault, verdict):
    found = check(FakeVllm(fault=lambda _: fault, **SERVERS[kind]))
    assert found["verdict"] == verdict
    assert found["engines"][0]["conversations"]["restored_share"] == 1


@pytest.mark.xslow
@pytest.mark.parametrize("reported_block", [12288, 1536])
def test_the_blocks_of_eight_context_parallel_ranks_are_checked(check, reported_block):
    found = check(FakeVllm(reported_block=reported_block, **LONG_BLOCKS))
    assert found["cause"].endswith("in restores of up to 12,288 tokens, and in second turns")


def test_answers_of_nan_are_wrong(check):
    assert check(FakeVllm(fault=lambda _: math.nan))["verdict"] == "wrong"


def test_a_slight_fault_of_the_longest_prompts_is_wrong_when_it_comes_again(check):
    fake = FakeVllm(fault=lambda request: 0.2 * (request.length > 900))
    assert said(check(fake)).startswith(
        "wrong: after a restore, 3 of 19 answers differ by more than this server's noise,"
        " in needles"
    )


@pytest.mark.xslow
@pytest.mark.parametrize("off", [0.2, 5])
def test_one_difference_that_does_not_come_again_is_neither_wrong_nor_right(check, off):
    offs = itertools.chain([off], itertools.repeat(0))
    fake = FakeVllm(fault=lambda request: request.is_compared and next(offs))
    assert "undecided: some answers" in said(check(fake))


def test_a_fault_of_every_fifth_load_is_wrong(check):
    loads = itertools.count()
    assert check(FakeVllm(fault=lambda _: next(loads) % 5 == 0))["verdict"] == "wrong"


ANSWERS = {
    "short blocks": {"block": 16},
    "long blocks": SERVERS["long blocks"],
    "a drafter": SERVERS["a drafter"],
    "a short model without a tokenizer": {"block": 32, "model_tokens": 320, "has_tokenizer": False},
    "windows": {"keeps_answers": False},
    "a pool that loses the chats at first": {"cache": 16384, "pool": 26_000},
}


@pytest.mark.parametrize("kind", ANSWERS)
def test_spoiled_kv_of_answers_is_wrong(check, kind):
    found = check(FakeVllm(fault=lambda request: request.restored_answer > 0, **ANSWERS[kind]))
    assert found["verdict"] == "wrong"
    assert found["cause"].endswith("noise, in second turns")


@pytest.mark.parametrize(
    "settings", [{"stores_answers": False}, {"honours_salt": False}, {"model_tokens": 100}]
)
def test_right_says_if_it_covers_no_answers(check, settings):
    found = check(FakeVllm(rounding=lambda _: 0.3, **settings))
    assert said(found).startswith("right")
    assert found["cause"].endswith("but no decode KV was checked")
    assert found["engines"][0]["chats"] is None


def test_the_shortest_chats_share_no_block(check):
    found = check(FakeVllm(**ANSWERS["a short model without a tokenizer"]))
    assert found["engines"][0]["chats"]["restored_share"] == 1


@pytest.mark.parametrize("keeps_answers", [True, False])
def test_rounding_in_the_kv_of_answers_is_no_fault(check, keeps_answers):
    found = check(FakeVllm(rounding=lambda _: 0.3, keeps_answers=keeps_answers))
    assert found["verdict"] == "right"
    row = found["engines"][0]["chats"]
    assert (row["restored_distance"], row["rounding"]) == pytest.approx((0.3, 0.3))


def test_rounding_in_what_is_computed_again_is_no_fault(check):
    """Hits use the KV of the first run, so only a second computation can show such rounding."""
    fake = FakeVllm()

    def rounding(request):
        return 0.2 * (request.restored > 0 or request.salt != fake.requests[0].salt)

    fake.noise = rounding
    assert check(fake)["verdict"] == "right"


@pytest.mark.xslow
@pytest.mark.parametrize(("fault", "verdict"), [(0, "right"), (1, "wrong")])
@pytest.mark.parametrize("pool", [27_000, 12_000])
def test_a_needle_that_missed_is_tried_again(check, pool, fault, verdict):
    """The first pool keeps the conversations through the eviction, and the second one nothing."""
    fake = FakeVllm(cache=16384, pool=pool, model_tokens=8192)
    fake.fault = lambda request: fault * (request.restored > 8000)
    found = check(fake)
    assert (found["verdict"], found["engines"][0]["longest_restore"]) == (verdict, 8128)


def longer_than(limit):
    return lambda engine, tokens: tokens > limit


def test_a_needle_that_misses_again_is_halved_and_right_names_the_longest_restore(check):
    found = check(FakeVllm(cache=20_000, model_tokens=16384, misses=longer_than(9000)))
    assert said(found).startswith("right")
    assert "in restores of up to 8,128 tokens" in found["cause"]
    assert found["engines"][0]["unchecked_needles"] == [16339]


def test_the_verdict_on_several_engines_names_what_all_of_them_cover(check):
    fake = FakeVllm(engines=2, cache=20_000, model_tokens=16384)
    fake.misses = lambda engine, tokens: engine == 1 and tokens > 9000

    assert "in restores of up to 8,128 tokens" in check(fake)["cause"]


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"pool": None}, "has no KV connector; start vLLM with --kv-transfer-config"),
        ({"pool": 64}, "restored none of the conversations; give it more room than their 2,200"),
        ({"misses": longer_than(600)}, "no long one was checked: a needle of 960 tokens missed"),
        ({"model_tokens": 8192, "cache": 2048}, "got no hit on the GPU to judge it by"),
        ({"dropped_blocks": 100}, "up to 513 tokens got no hit in vLLM's own cache"),
        ({"prefix_caching": False}, "--enable-prefix-caching"),
        ({"depends_on_kv": False}, "wrong KV would not show"),
        ({"noise": lambda _: 5}, "wrong KV would not show"),
        ({"block": 4096}, "raise vLLM's --max-model-len"),
        ({"cache": 1 << 20, "reported_cache": 1024}, "did not push the conversations out"),
        ({"cache": 128, "reported_cache": 4096, "fault": lambda _: 1}, "no answer is known to be"),
    ],
)
def test_undecided_has_a_cause_and_a_next_step(check, settings, words):
    found = check(FakeVllm(**settings))
    assert found["verdict"] == "undecided"
    assert words in said(found)


def test_answers_that_change_after_a_miss_are_not_forgotten(check):
    """A failed load may leave wrong KV behind, although vLLM counts the prompt as computed."""
    fake = FakeVllm(cache=32768, pool=12288)

    def after_a_miss(request):
        asked = sum(one.is_compared for one in fake.requests)
        return (
            asked > BEFORE_EVICTION
            and not request.restored
            and request.salt == fake.requests[0].salt
        )

    fake.noise = after_a_miss
    assert said(check(fake)).startswith("undecided: answers changed after the eviction")


def test_a_server_without_a_connector_is_not_loaded(check):
    fake = FakeVllm(pool=None)
    check(fake)
    assert len(fake.requests) == 1


def test_each_data_parallel_engine_is_checked(check):
    found = check(FakeVllm(engines=2, fault=lambda request: request.engine == 1))
    assert [one["verdict"] for one in found["engines"]] == ["right", "wrong"]
    assert said(found).startswith("wrong: on engine 1, ")


def test_a_router_whose_metrics_are_those_of_one_server_is_undecided(check):
    async def metrics(_):
        return web.Response(text=FakeVllm()._metrics())

    assert "not that of a router" in said(check(FakeVllm(routes={"/metrics": metrics})))


def test_an_idle_round_robin_is_named_as_a_possible_cause(check):
    engines = itertools.cycle([FakeVllm(), FakeVllm(counts=Counter({(0, "local_compute"): 9}))])

    async def metrics(_):
        return web.Response(text=next(engines)._metrics())

    assert "or this is a router" in said(check(FakeVllm(routes={"/metrics": metrics})))


def test_a_router_with_metrics_of_its_own_is_named(check):
    fake = FakeVllm(routes={"/metrics": replying(text="dynamo_frontend_requests_total 3\n")})
    assert "not that of a router" in said(check(fake))


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("stdin", "flags", "goes_on"),
    [
        (io.StringIO("y\n"), [], False),
        (Terminal("\n"), [], False),
        (Terminal("y\n"), [], True),
        (io.StringIO(), ["--yes"], True),
    ],
)
def test_it_asks_before_it_loads_a_server_with_traffic(check, monkeypatch, stdin, flags, goes_on):
    monkeypatch.setattr(sys, "stdin", stdin)
    fake = FakeVllm(
        of_others=Counter(local_compute=50, local_cache_hit=50, external_kv_transfer=50)
    )
    found = check(fake, *flags)
    assert bool(fake.requests) == goes_on
    assert said(found).startswith("right" if goes_on else "undecided: the server has other traffic")


def test_the_restores_of_other_clients_prove_nothing(check):
    fake = FakeVllm(pool=64)

    def others_begin_after_the_hits(_):
        if sum(one.is_compared for one in fake.requests) > BEFORE_EVICTION:
            fake.of_others = Counter(external_kv_transfer=100_000)
        return 0

    fake.noise = others_begin_after_the_hits
    found = check(fake)
    assert found["engines"][0]["conversations"]["restored_tokens"] == 0
    assert "undecided: vLLM's counters cannot tell" in said(found)


def test_the_key_is_sent_and_never_printed(capsys, monkeypatch):
    with FakeVllm(key="sesame").running() as url:
        assert usage_error(capsys, "check", url).endswith("set VLLM_API_KEY, or give --api-key")
        line = usage_error(capsys, "check", url, "--api-key=barley")
        assert line.endswith("401 (Unauthorized: Bearer ***); check the API key")
        for wrong in ([url, "--api-key=bar\nley"], [url.replace("//", "//kim:barley@")]):
            assert "ley" not in usage_error(capsys, "check", *wrong)
        monkeypatch.setenv("VLLM_API_KEY", "sesame")
        assert main(["check", url, "--conversations=8"]) == main(["check", "--help"]) == 0
    assert "sesame" not in "".join(capsys.readouterr())


def replying(*arguments, **settings):
    async def reply(_):
        return web.Response(*arguments, **settings)

    return reply


async def silent(_):
    await asyncio.Event().wait()


async def breaking(request):
    request.transport.abort()
    return web.Response()


@pytest.mark.parametrize(
    ("path", "reply", "words"),
    [
        ("/v1/models", replying(text="<html>"), "/v1/models does not answer as vLLM does"),
        ("/v1/models", replying(text='{"data": [{"id": "gpt"}]}'), "no model with a max_model_len"),
        ("/v1/models", replying(text='{"data": [{"id": "gpt"}]}'), "Dynamo's workers have no such"),
        ("/v1/models", replying(status=404), "start vllm serve with a worker's model"),
        ("/v1/models", replying(status=503), "If this is a router"),
        ("/v1/models", replying(status=308, headers={"Location": "/new"}), "308 (moved to /new)"),
        ("/v1/models", silent, "no answer in time"),
        ("/metrics", replying(status=404), "not that of a router"),
        ("/metrics", replying(text="<html>\n<a b c>"), "/metrics does not answer as vLLM does"),
        ("/v1/completions", replying(status=400, text='{"error": {"message": "a\\nb"}}'), "(a b)"),
        ("/v1/completions", replying(text='data: {"error": "dead"}\n'), "a request failed: dead"),
        ("/v1/completions", replying(text=""), "an answer has 0 tokens"),
        ("/v1/completions", breaking, "the connection broke"),
    ],
)
def test_a_failure_is_one_line_with_its_cause(capsys, path, reply, words):
    with FakeVllm(routes={path: reply}).running() as url:
        assert main(["check", url, f"--timeout={1 if reply is silent else 600}"]) == 2
    output, error = capsys.readouterr()
    assert output == ""
    assert error.splitlines()[-1].startswith(f"umbp check: {url}: ")
    assert words in error.splitlines()[-1]


def dripping(line):
    async def reply(request):
        await (response := web.StreamResponse()).prepare(request)
        while True:
            await response.write(line)
            await asyncio.sleep(0.02)

    return reply


@pytest.mark.parametrize(
    ("path", "reply", "words"),
    [
        ("/v1/completions", dripping(b": keep-alive\n\n"), "no answer in time"),
        ("/v1/completions", dripping(b'data: {"choices": [{"text": ""}]}\n\n'), "no answer in"),
        ("/v1/completions", dripping(b'data: {"choices": [{"token_ids": [1]}]}\n'), "has 2 tokens"),
        ("/v1/completions", replying(status=503, text="faulted"), "503 (faulted)"),
        ("/metrics", dripping(b"# a comment\n"), "no answer in time"),
        ("/tokenize", dripping(b" "), "no answer in time"),
    ],
)
def test_a_server_that_never_ends_an_answer_is_given_up(capsys, path, reply, words):
    with FakeVllm(routes={path: reply}).running() as url:
        assert main(["check", url, "--timeout=1"]) == 2
    assert words in capsys.readouterr().err.splitlines()[-1]


def limit_queue(fake, places, refusal):
    """Lets a server hold ``places`` sequences. Returns the list of the refused requests' sizes."""
    plain, running, refused = attrs.evolve(fake, routes={}), [], []

    async def admit(request):
        count = (await request.json()).get("n", 1)
        if sum(running) + count > places:
            refused.append(count)
            return await refusal(request)
        running.append(count)
        await asyncio.sleep(0.001)
        running.remove(count)
        return await plain.handle(request)

    fake.routes["/v1/completions"] = admit
    return refused


IN_STREAM = replying(text='data: {"error": {"message": "busy", "code": 503}}\n\n')


@pytest.mark.parametrize(
    ("places", "refusal", "fault", "verdict"),
    [(3, IN_STREAM, 0, "right"), (3, IN_STREAM, 1, "wrong"), (1, replying(status=429), 0, "right")],
)
def test_a_limit_on_the_queue_changes_no_verdict(check, places, refusal, fault, verdict):
    fake = FakeVllm(fault=lambda _: fault)
    refused = limit_queue(fake, places, refusal)
    assert check(fake)["verdict"] == verdict
    assert 0 < len(refused) < len(fake.requests)


def test_copies_of_a_prompt_that_exceed_the_queue_are_split(check):
    """A small pool makes the check evict with many copies in each request."""
    settings = {"cache": 4096, "pool": 6000}
    refused = limit_queue(fake := FakeVllm(**settings), 5, IN_STREAM)
    assert check(fake)["verdict"] == check(FakeVllm(**settings))["verdict"] == "right"
    assert max(refused) > 5


def test_a_request_may_wait_beyond_the_timeout_while_others_get_tokens():
    async def run():
        turn = asyncio.Lock()

        async def ask(_prompt, _length, on_token):
            async with turn:
                await asyncio.sleep(0.05)
                on_token()

        requests = batch.Batch(mock.Mock(ask=ask), 30, timeout_s=1.0)
        return await requests.watch(sender.together(requests.ask([1], 1, 1) for _ in range(30)))

    assert len(asyncio.run(run())) == 30


def test_a_server_that_allows_few_logprobs_is_undecided(check):
    fake = FakeVllm()
    plain = attrs.evolve(fake, routes={})

    async def refuse(request):
        if "logprobs" in await request.json():
            return web.Response(status=400, text="Requested sample logprobs of 5")
        return await plain.handle(request)

    fake.routes["/v1/completions"] = refuse
    assert "--max-logprobs" in check(fake)["next_step"]


def test_a_port_without_a_server_is_one_line(capsys):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        line = usage_error(capsys, "check", f"127.0.0.1:{unused.getsockname()[1]}")
    assert "cannot connect (Connection refused)" in line


@pytest.mark.parametrize(
    "url", ["", "ftp://127.0.0.1", "http://", "127.0.0.1:port", "http://[", "a..b"]
)
def test_a_wrong_url_is_one_line(capsys, url):
    assert f"{url!r} is not the URL of a server" in usage_error(capsys, "check", url)


@pytest.mark.xslow
def test_it_imports_neither_vllm_nor_torch():
    program = (
        "import sys; from umbp.cli.main import main; status = main(sys.argv[1:]);"
        " sys.exit(status or ' '.join({'torch', 'vllm'} & sys.modules.keys()) or 0)"
    )
    with FakeVllm().running() as url:
        command = [sys.executable, "-c", program, "check", url, "--conversations=8"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
