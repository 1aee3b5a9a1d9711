# The libFuzzer targets of tests/fuzz, for tools/fuzz.sh. They link only with clang and the preset
# `fuzz`; other configurations have them so that clang-tidy knows their flags.
add_library(fuzzed_parsers OBJECT EXCLUDE_FROM_ALL tests/fuzz/entry.cpp
  csrc/shm_transport/shm_address.cpp csrc/ucx_transport/transport_address.cpp)
set_target_properties(fuzzed_parsers PROPERTIES UNITY_BUILD OFF)
target_include_directories(fuzzed_parsers PUBLIC csrc tests)
target_link_libraries(fuzzed_parsers PUBLIC papilio_control)
add_custom_target(fuzzers)
foreach(parser data_header control_frame handshake address_record certificate link_frames)
  add_executable(fuzz_${parser} EXCLUDE_FROM_ALL tests/fuzz/${parser}.cpp)
  target_link_libraries(fuzz_${parser} PRIVATE fuzzed_parsers)
  target_link_options(fuzz_${parser} PRIVATE -fsanitize=fuzzer)
  add_dependencies(fuzzers fuzz_${parser})
endforeach()
