// The process's limit on open file descriptors.
#pragma once

namespace papilio::control {

// Raises the soft limit to the hard one. Shells and systemd keep the soft limit at 1,024 for the
// sake of select(), and expect a program that needs more to raise it.
void raiseDescriptorLimit();

// Whether this is one of the highest 256 descriptors that the limit allows. The kernel assigns the
// lowest free number, so a process that closes these always has that many left for its own files.
bool isReservedDescriptor(int descriptor);

}  // namespace papilio::control
