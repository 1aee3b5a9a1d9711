// A program with one transport, for tests that put its peer on another host
// (tests/integration/groups/test_announce.py).
#pragma once

namespace papilio::ucx::testing {

// `--talk PROCESS INTERFACE PORT ANNOUNCED`: writes its address as a line of hexadecimal digits,
// reads "PROCESS ADDRESS" of the peer, exchanges messages with it both ways, writes "ok" or what
// went wrong, and ends with its input. Never returns when the command line asks for it.
void talkIfAsked(int argc, char** argv);

}  // namespace papilio::ucx::testing
