// libnvidia-ml.so.1, without which UCX's CUDA module does not load. Once this library exists, torch
// insists on the functions below, and calls some of them for its out-of-memory message.
//
// nvmlInit is left out on purpose: torch.cuda.device_count() then asks the runtime instead.

namespace {

constexpr int kSuccess = 0;
constexpr int kNotSupported = 3;

}  // namespace

extern "C" {

const char* nvmlErrorString() { return "not implemented by the stand-in"; }
int nvmlInit_v2() { return kSuccess; }

int nvmlDeviceGetHandleByPciBusId_v2(const char* /*address*/, void** device) {
  *device = nullptr;
  return kSuccess;
}

int nvmlDeviceGetComputeRunningProcesses(void* /*device*/, unsigned* count) {
  *count = 0;
  return kSuccess;
}

int nvmlDeviceGetNvLinkRemoteDeviceType() { return kNotSupported; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNotSupported; }
int nvmlSystemGetCudaDriverVersion_v2() { return kNotSupported; }

}  // extern "C"
