"""Runs the tests of soft_roce.py in a guest, on the kernel's and UCX's real verbs code."""

import shlex
import sys

import guest
import pytest
from paths import ROOT

# Three hosts are network namespaces on the bridge "lan", and three cards are on the bridge
# "fabric". Soft-RoCE works only in the initial namespace, where all hosts can use it. UCX looks
# for a card's interface and a route in its own namespace, so each host has placeholders for them.
NETWORK = """
ip link set lo up
echo 1 > /proc/sys/net/ipv4/conf/all/accept_local
echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore
echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6
ip link add lan up type bridge
ip link add fabric up mtu 9000 type bridge
for n in 0 1 2; do
  ip -batch - <<END
link add card$n mtu 9000 type veth peer port$n mtu 9000
link set port$n master fabric up
address add 10.2.0.1$n/24 dev card$n
link set card$n up
netns add host$n
link add lan$n type veth peer eth0 netns host$n
link set lan$n master lan up
END
  rdma link add rxe$n type rxe netdev card$n
  {
    echo link set lo up
    echo link set eth0 up
    echo address add 10.1.0.1$n/24 dev eth0
    for card in 0 1 2; do
      echo link add card$card up type dummy
    done
    echo route add 10.2.0.0/24 dev lo
  } | ip -netns host$n -batch -
done
ip address add 10.1.0.1/24 dev lan
"""


def script(*arguments):
    variables = [f"LD_LIBRARY_PATH={guest.ucx_with_verbs()}/lib", "OMP_NUM_THREADS=1"]
    variables += ["RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY=true"]
    variables += [f"PYTHONPATH={ROOT}:{ROOT}/tests/support"]
    program = [sys.executable, "-B", f"{ROOT}/tests/clusters/soft_roce.py", *arguments]
    return NETWORK + shlex.join(["env", *variables, *program])


@pytest.mark.timeout(2100)
def test_jobs_over_soft_roce(tmp_path):
    console = guest.run(script(), tmp_path, timeout=1800)
    print(console)
    assert "guest status: 0" in console
