// What the collectives ask of tensors before anything is sent, and where their memory lies.
#pragma once

#include <ATen/ATen.h>

#include <vector>

#include "process_group/collectives/convert.hpp"
#include "process_group/collectives/strict_requests.hpp"

namespace papilio::pg {

Buffer bufferOf(const at::Tensor& tensor);
std::vector<Buffer> buffersOf(const std::vector<at::Tensor>& tensors);

// `count` usable tensors of the reference's dtype with as many elements each.
void requireList(const std::vector<at::Tensor>& tensors, std::size_t count, const at::Tensor& like,
                 const char* what);
// One for each rank, and only the one of `rank` must have as many elements. Returns how many all of
// them have, or 0 if that differs: then each block's size is checked on arrival.
std::uint64_t requireUneven(const std::vector<at::Tensor>& tensors, Ring ring,
                            const at::Tensor& like, const char* what);
// Both usable and of one dtype, and `whole` has `size` times the elements of `part`.
void requireWhole(const at::Tensor& whole, const at::Tensor& part, int size, const char* what);

std::vector<at::Tensor> joined(std::vector<at::Tensor> a, const std::vector<at::Tensor>& b);

// `size` parts of equal length, in order.
std::vector<Buffer> partsOf(const at::Tensor& whole, int size);
// Rows [0, splits[0]), [splits[0], splits[0] + splits[1]), …; no splits: equal parts.
std::vector<Buffer> splitRows(const at::Tensor& tensor, const std::vector<int64_t>& splits,
                              int size, const char* what);

}  // namespace papilio::pg
