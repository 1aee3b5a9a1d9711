"""Whose script or samples differ from the job's."""

import numpy as np
import pytest
import torch

from papilio._job.data import samples
from papilio._job.definition.definition_rules import Claim, Section, differences, reference

pytestmark = pytest.mark.quick


def differing(own, theirs):
    own, theirs = ({Section.SAMPLES: samples.summarize(one)} for one in (own, theirs))
    return [one.name for one in differences(own, theirs)]


def test_floats_and_pixels_have_a_tolerance_and_labels_have_none():
    image = torch.rand(2, 3, 16, 16, generator=torch.Generator().manual_seed(0))
    pixels, labels = (255 * image).byte(), torch.tensor([3, 1])
    batch = {"image": image, "pixels": pixels, "label": labels, "file": ["/anna/a.png"]}
    rounded = {"image": image.half(), "pixels": pixels ^ (image > 0.9), "file": ["/ben/a.png"]}
    assert differing(batch, batch | rounded | {"label": np.array([3, 1], np.int32)}) == []
    other = {"image": image.flip(0), "pixels": pixels.flip(0), "label": labels + 1, "file": ["b"]}
    assert differing(batch, other) == [f"batch[{key!r}]" for key in batch]


def test_only_what_repeats_in_all_batches_is_compared():
    first, second, augmented = (
        samples.summarize(([x], [y])) for x, y in [(1.5, "a"), (2.0, "b"), (9.0, "b")]
    )
    fields, varying = samples.compare_loads({"x": [first, first], "y": [second, augmented]})
    assert (list(fields), varying) == (["batch[1] of x", "batch[1] of y"], ["batch[0]"])


def test_the_founder_defines_a_pool_and_the_majority_a_cluster():
    claims = {0: Claim(5, False), 1: Claim(6, False), 2: Claim(6, False)}
    assert [reference(claims, invited) for invited in (True, False)] == [0, 1]
    assert reference(claims | {2: Claim(7, True)}, invited=True) == 2
