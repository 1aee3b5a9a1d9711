// The buffers and arithmetic of one sum by the host backend. The backend works on a copy, so the
// input is still intact if it fails. All device work is enqueued on the current stream.
#pragma once

#include <ATen/ATen.h>

namespace papilio::pg {

class HostSum {
 public:
  HostSum(const at::Tensor& input, float weight, bool scans);

  void prepare() const;
  // These are valid when the device has finished prepare().
  const at::Tensor& values() const { return values_; }  // weighted, in float32 or float64
  bool foundNonFinite() const { return finite_.defined() && !*finite_.const_data_ptr<bool>(); }

  // Returns values * times / over in the input's dtype. It overwrites the values.
  at::Tensor scale(double times, double over) const;

 private:
  at::Tensor input_;
  float weight_;
  at::Tensor values_;
  at::Tensor finite_;  // pinned; undefined unless the input is scanned
};

}  // namespace papilio::pg
