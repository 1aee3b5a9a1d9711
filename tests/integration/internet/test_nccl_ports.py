"""The real NCCL, which opens its first port even without a GPU, on a host with a public address."""

from bench.bed.internet import Bed, Link
from bench.bed.invited import PORT, InvitedJob

SCRIPT = """
import ctypes, importlib.util, json, subprocess
import torch.distributed as dist

def listeners():
    table = subprocess.check_output(["ss", "-Hltn"], text=True)
    return {line.split()[3] for line in table.splitlines()}

dist.init_process_group("papilio")
own = listeners()
(folder,) = importlib.util.find_spec("nvidia.nccl").submodule_search_locations
nccl = ctypes.CDLL(f"{folder}/lib/libnccl.so.2")
assert nccl.ncclGetUniqueId(ctypes.create_string_buffer(128)) == 0
print("REPORT", json.dumps(dict(kind="ports", own=sorted(own), nccl=sorted(listeners() - own))))
dist.destroy_process_group()
"""


def test_nccl_listens_on_loopback_and_papilio_does_not(tmp_path):
    script = tmp_path / "ports.py"
    script.write_text(SCRIPT)
    with Bed([Link(100, 100, 1)] * 2) as bed, InvitedJob(bed, tmp_path, [script]) as job:
        founder = job.found("--slots", 2)
        founder.until(lambda: founder.reports("ports"), "the ports")
        (ports,) = founder.reports("ports")
    assert {address.rpartition(":")[0] for address in ports["nccl"]} == {"127.0.0.1"}
    assert ports["own"] in ([f"*:{PORT}"], [f"0.0.0.0:{PORT}"], [f"[::]:{PORT}"])
