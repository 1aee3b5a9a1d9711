"""A rank that dies or freezes in the middle of a round whose data goes from device to device
(``gpu_direct``): the hook holds it exactly there."""

import signal

import pytest
from device_ranks import NAMES, contributors, require_whole
from hook import Hook
from test_gpu_direct import Direct

VICTIM = 1
OTHERS = [0, 2, 3]


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("phase", ["contributing", "reducing", "returning"])
def test_costs_nothing_but_what_it_had(phase, how, tmp_path):
    hook = Hook(str(tmp_path), VICTIM, phase, 3)  # the ranks choose their devices in round 1
    mode = {"PAPILIO_MODE": "bounded"} if how == signal.SIGSTOP else {}  # nobody waits for it
    environments = [mode | (hook.environment if rank == VICTIM else {}) for rank in range(4)]
    with Direct(4, environments=environments) as ranks:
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
            assert answer["result"]["seconds"] < 5.0, answer
        for salt in range(3, 8):
            answers = ranks.reduced(f"{salt}, 1 << 20", ranks=OTHERS)
        for answer in answers:
            assert contributors(answer["report"]) == {tuple(OTHERS)}
        ranks.require_order(OTHERS)
    hook.close()
