// What the tests (tests/support/stand_in.py) and operators.cpp call in the preloaded library.
// faults.hpp and nccl_faults.hpp declare the functions that inject faults.
#pragma once

#include <cstddef>
#include <functional>

extern "C" {

// Loads the library of operators.cpp, which lies beside this one. torch must be loaded.
void standInLoadOperators();
// Every later call fails with this cudaError_t.
void standInFail(int error);
// JSON: the counters, and the cause of each context.
const char* standInStats();
// Each GPU has so much memory from now on, instead of 80 GiB.
void standInSetMemory(std::size_t bytes);
// Each later start of NCCL takes so long, instead of 0.1 s.
void standInSetNcclStart(double seconds);
// Each later kernel of Papilio or NCCL waits so long before it runs.
void standInSetKernelWait(double seconds);

// These return a cudaError_t.
int standInLaunch(void* stream, int device, std::function<void()>* kernel);
int standInDrain(void* stream, int device);
void standInLoadKernel();

}  // extern "C"
