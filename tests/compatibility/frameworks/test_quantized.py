"""bitsandbytes, torchao and peft through a rejoin and a resume of members with other weights."""

import pytest
from cluster import Zygote
from quantized import check_rejoin_and_resume

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]


@pytest.mark.parametrize("kind", ["attach", "DiLoCo"])
@pytest.mark.parametrize(
    "build",
    [
        "nf4_and_bnb_adam",
        "int8_and_torchao_adam_4bit",
        "torchao_base_and_adam_8bit",
        "lora",
        "qlora_with_double_quantization",
    ],
)
def test_a_rejoin_and_a_resume_give_the_values_of_the_job(build, kind, tmp_path):
    Zygote.get().load("quantized_libraries")
    init_sync = not build.startswith("torchao_base")  # DDP cannot broadcast its tensors
    check_rejoin_and_resume(f"quantized_libraries.{build}", kind, tmp_path, init_sync=init_sync)
