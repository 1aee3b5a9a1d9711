// The calls into the CUDA runtime that concern graph capture.
#pragma once

namespace papilio::pg {

// A thread that queries events breaks the graphs that other threads capture, unless it calls this.
void relaxCapture();

// Asks the CUDA runtime whether a cudaStream_t is being captured into a graph.
bool isCudaStreamCapturing(void* stream);

}  // namespace papilio::pg
