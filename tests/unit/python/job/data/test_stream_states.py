"""A stream's state_dict() is called only so that a later reader can skip ahead."""

import pytest

from papilio._job.data import marks
from papilio._job.data.streams import Streamed

pytestmark = pytest.mark.quick


class Numbers:
    def __iter__(self):
        return iter(range(2 * marks.EVERY))

    def load_state_dict(self, state):
        pass


def test_a_state_dict_with_another_signature_is_not_used():
    class Counted(Numbers):
        def state_dict(self, num_samples):
            return {}

    (stream := Streamed(Counted())).open(epoch=0, seed=0)
    assert stream.has(marks.EVERY) and not stream.can_seek


def test_an_error_within_state_dict_reaches_the_script():
    class Broken(Numbers):
        def state_dict(self):
            raise OSError("the index is gone")

    (stream := Streamed(Broken())).open(epoch=0, seed=0)
    with pytest.raises(OSError, match="the index is gone"):
        stream.has(marks.EVERY)
