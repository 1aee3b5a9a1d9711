"""A rank that dies or freezes in the middle of a round whose data goes from device to device
(``gpu_direct``): the hook holds it exactly there."""

import signal

import pytest
from device_ranks import NAMES, contributors, require_whole
from hook import Hook
from patience import LONG_PATIENCE, SHORT_PATIENCE
from test_gpu_direct import Direct
from tiers import cases
from timing import check_duration

VICTIM = 1
OTHERS = [0, 2, 3]
PHASES = ["contributing", "reducing", "returning"]
KILLS = [(phase, signal.SIGKILL) for phase in PHASES]
STOPS = [(phase, signal.SIGSTOP) for phase in PHASES]


@pytest.mark.timing
@pytest.mark.parametrize(("phase", "how"), cases(KILLS + STOPS, ci=[*KILLS, STOPS[1]]))
def test_costs_nothing_but_what_it_had(phase, how, tmp_path):
    hook = Hook(str(tmp_path), VICTIM, phase, 3)  # the ranks choose their devices in round 1
    mode = {"PAPILIO_MODE": "bounded"} if how == signal.SIGSTOP else {}  # nobody waits for it
    environments = [mode | (hook.environment if rank == VICTIM else {}) for rank in range(4)]
    patience = SHORT_PATIENCE if how == signal.SIGSTOP else LONG_PATIENCE
    with Direct(4, f"patience={patience}", environments=environments) as ranks:
        require_whole(ranks.reduced("1"))
        for rank in ranks:
            rank.send("collective", source=NAMES + "result = reduced(2, 1 << 20)")
        hook.reached()
        ranks[VICTIM].signal(how)
        if how == signal.SIGKILL:
            assert ranks[VICTIM].wait() == -signal.SIGKILL
        for rank in OTHERS:
            answer = ranks[rank].receive()
            assert answer["ok"], answer
            assert answer["result"]["wrong"] == 0, answer
            assert set(answer["result"]["report"]["blamed"]) <= {str(VICTIM)}
            check_duration(answer["result"]["seconds"], at_most=5.0)
        for salt in range(3, 8):
            answers = ranks.reduced(f"{salt}, 1 << 20", ranks=OTHERS)
        for answer in answers:
            assert contributors(answer["report"]) == {tuple(OTHERS)}
        ranks.require_order(OTHERS)
    hook.close()
