// What every message costs beside the payload itself: checksum, header, layout.
#include <benchmark/benchmark.h>

#include <cstring>
#include <vector>

#include "core/checksum.hpp"
#include "core/layout.hpp"
#include "core/wire.hpp"

namespace papilio {
namespace {

using Buffer = std::vector<std::byte>;

template <class Fn>
void overBytes(benchmark::State& state, Fn fn) {
  const Buffer from(static_cast<std::size_t>(state.range(0)), std::byte{0x5A});
  Buffer to(from.size());
  for (auto _ : state) {
    benchmark::DoNotOptimize(fn(to, from));
    benchmark::ClobberMemory();
  }
  state.SetBytesProcessed(state.iterations() * state.range(0));
}

void sum(benchmark::State& state) {
  overBytes(state, [](Buffer&, const Buffer& from) { return checksum(from); });
}
void sumPortable(benchmark::State& state) {
  overBytes(state,
            [](Buffer&, const Buffer& from) { return RunningChecksum(AesWidth::none).end(from); });
}
void copyWithSum(benchmark::State& state) {
  overBytes(state,
            [](Buffer& to, const Buffer& from) { return copyWithChecksum(to.data(), from); });
}
void copyAlone(benchmark::State& state) {
  overBytes(state, [](Buffer& to, const Buffer& from) {
    return std::memcpy(to.data(), from.data(), from.size());
  });
}
// Blocks that are in no cache, to places that are in none.
void checkedIntoOutput(benchmark::State& state) {
  constexpr std::size_t kBlock = 256 << 10;
  IntermediateChecksums intermediates{};
  RunningChecksum running;
  running.storeIntermediatesIn(&intermediates);
  const std::uint32_t right = running.end(Buffer(kBlock, std::byte{0x5A}));
  overBytes(state, [&](Buffer& to, const Buffer& from) {
    bool intact = true;
    const std::size_t line = -reinterpret_cast<std::uintptr_t>(to.data()) % 64;
    for (std::size_t at = line; at + kBlock <= from.size(); at += kBlock) {
      const std::span block(&from[at], kBlock);
      intact &=
          state.range(1) != 0
              ? copyIfIntact(&to[at], block, intermediates, right, Store::past)
              : checksum(block) == right && copyWithChecksum(&to[at], block, Store::past) == right;
    }
    if (!intact) state.SkipWithError("a block was refused");
    return intact;
  });
}
BENCHMARK(checkedIntoOutput)
    ->Name("checksumBeforeCopy")
    ->ArgNames({"bytes", "by_bands"})
    ->ArgsProduct({{64 << 20}, {0, 1}});
BENCHMARK(sum)->Name("checksum")->Arg(60)->Arg(4 << 10)->Arg(256 << 10)->Arg(16 << 20);
BENCHMARK(sumPortable)->Name("checksumPortable")->Arg(256 << 10);
BENCHMARK(copyWithSum)->Name("copyWithChecksum")->Arg(4 << 10)->Arg(256 << 10)->Arg(16 << 20);
BENCHMARK(copyAlone)->Name("copyAlone")->Arg(4 << 10)->Arg(256 << 10)->Arg(16 << 20);

DataHeader sample(MessageType type) {
  DataHeader header;
  header.type = type;
  header.group = GroupId{77};
  header.incarnation = Incarnation{3};
  header.view = ViewNumber{1};
  header.src = Rank{2};
  header.seq = Seq{118};
  header.shape.numel = 1 << 24;
  header.schema = schemaOf(header.shape, header.group, header.view);
  header.chunk = ChunkIndex{5};
  header.payload_bytes = 256 << 10;
  if (type == MessageType::result) {
    header.contributors = ContributorSet::firstN(4);
    header.weight_sum = 4;
  }
  return header;
}

void encodeHeader(benchmark::State& state, MessageType type) {
  const DataHeader header = sample(type);
  EncodedHeader out;
  for (auto _ : state) {
    encode(header, out);
    benchmark::ClobberMemory();
  }
  state.SetItemsProcessed(state.iterations());
}
void parseHeader(benchmark::State& state, MessageType type) {
  EncodedHeader encoded;
  encode(sample(type), encoded);
  DataHeader out;
  for (auto _ : state) {
    const ParseError error = parse(encoded.view(), out);
    if (error != ParseError::none) state.SkipWithError(name(error));
    benchmark::ClobberMemory();
  }
  state.SetItemsProcessed(state.iterations());
}
BENCHMARK_CAPTURE(encodeHeader, contribution, MessageType::contribution);
BENCHMARK_CAPTURE(encodeHeader, result, MessageType::result);
BENCHMARK_CAPTURE(parseHeader, contribution, MessageType::contribution);
BENCHMARK_CAPTURE(parseHeader, result, MessageType::result);

// A layout and a walk over all its chunks.
void layoutWalk(benchmark::State& state) {
  std::uint64_t seq = 0;
  std::uint32_t chunks = 0;
  for (auto _ : state) {
    const Layout layout(static_cast<std::uint64_t>(state.range(0)), 4, 8, Seq{++seq});
    chunks = layout.chunkCount();
    for (std::uint32_t c = 0; c < chunks; ++c) {
      benchmark::DoNotOptimize(layout.range(ChunkIndex{c}));
      benchmark::DoNotOptimize(layout.owner(ChunkIndex{c}));
    }
  }
  state.counters["chunks"] = chunks;
  state.SetItemsProcessed(state.iterations() * chunks);
}
BENCHMARK(layoutWalk)->ArgName("numel")->Arg(256)->Arg(1 << 20)->Arg(1 << 24);

}  // namespace
}  // namespace papilio
