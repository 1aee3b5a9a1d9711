cmake_minimum_required(VERSION 4.4)
file(STRINGS papilio/_version.py version_line REGEX "^VERSION = ")
string(REGEX MATCH "[0-9]+\\.[0-9]+\\.[0-9]+" version "${version_line}")
project(papilio VERSION ${version} LANGUAGES CXX)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS papilio/_version.py)

option(PAPILIO_PYTHON "Build the Python extension papilio/_C.so (needs torch)" ON)
option(PAPILIO_TESTS "Build the C++ tests" ON)
option(PAPILIO_BENCH "Offer papilio_micro (needs Google Benchmark)" ON)
option(PAPILIO_UCX "Build the UCX transport" ON)
option(PAPILIO_WHEEL "For other hosts: relative run paths, OpenSSL within" OFF)
option(PAPILIO_WERROR "Warnings are errors" ON)
option(PAPILIO_UNITY "Compile each module as one unit: quicker to build, and inlined across files" ON)
set(PAPILIO_SANITIZE "" CACHE STRING "Sanitizers, e.g. address,undefined")
set(PAPILIO_PYTHON_OUTPUT "${CMAKE_SOURCE_DIR}/papilio" CACHE PATH "Where _C.so is put")
set(PAPILIO_SITE_PACKAGES ".." CACHE STRING "The way from the installed _C.so to torch and libucx")

list(APPEND CMAKE_MODULE_PATH "${CMAKE_SOURCE_DIR}/cmake")
set(CMAKE_UNITY_BUILD ${PAPILIO_UNITY})
set(CMAKE_UNITY_BUILD_BATCH_SIZE 6)
include(Toolchain)
include(Modules)
include(PythonPackages)

# Arrows point one way: a module sees the headers of the modules it lists and no others.
papilio_module(core)
papilio_module(fault DEPENDS core)
papilio_module(trace DEPENDS core fault)
papilio_transport_interfaces()
papilio_module(tls DEPENDS core EXTERNAL OpenSSL::SSL OpenSSL::Crypto)
papilio_module(control DEPENDS interfaces tls EXTERNAL OpenSSL::Crypto Threads::Threads)
papilio_module(shm_transport DEPENDS interfaces)
papilio_module(tcp_transport DEPENDS interfaces)
if(PAPILIO_UCX)
  papilio_module(ucx_transport DEPENDS interfaces tcp_transport EXTERNAL papilio_ucx_libs)
  # It implements the interface of a route, and needs nothing else of that module.
  target_include_directories(papilio_ucx_transport PUBLIC "${PAPILIO_INCLUDE_ROOT}/slices")
endif()
papilio_module(engine DEPENDS core fault trace EXTERNAL Threads::Threads)
# At -O2, GCC vectorizes only the simplest loops. It vectorizes a choice between two floats only if
# it may ignore traps, which nobody enables; the values are the same.
set_source_files_properties(csrc/engine/kernels/kernels.cpp
                            csrc/engine/kernels/kernels_strict.cpp
                            csrc/engine/kernels/codec.cpp csrc/engine/kernels/coded_tiles.cpp
                            csrc/engine/kernels/error_feedback.cpp csrc/engine/kernels/two_bits.cpp
                            csrc/engine/kernels/outer_step.cpp
                            csrc/engine/kernels/picks.cpp csrc/engine/kernels/pieces.cpp
                            csrc/engine/kernels/weighted_sum.cpp
                            PROPERTIES COMPILE_OPTIONS "-O3;-fno-trapping-math")
# It asks the processor for what traps would tell.
set_source_files_properties(csrc/engine/kernels/float_sum.cpp PROPERTIES COMPILE_OPTIONS "-O3")
papilio_module(slices DEPENDS engine tcp_transport EXTERNAL Threads::Threads)
include(Cuda)

if(PAPILIO_PYTHON)
  include(PythonExtension)
endif()

if(PAPILIO_TESTS)
  enable_testing()
  papilio_tests(core MODULES core)
  papilio_tests(fault MODULES fault core)
  papilio_tests(protocol MODULES fault)
  papilio_tests(trace MODULES trace)
  if(NOT PAPILIO_SANITIZE MATCHES "thread")  # virtual time on one thread: no race to be found
    papilio_tests(sim MODULES fault core)
    # All tests of the protocol over a build whose rules can be switched off, one at a time. Not part
    # of `all`: `make suite NAME=mutants` builds and runs it.
    file(GLOB mutated CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/csrc/fault/*.cpp"
                                        "${CMAKE_SOURCE_DIR}/csrc/fault/*/*.cpp"
                                        "${CMAKE_SOURCE_DIR}/tests/unit/fault/*.cpp"
                                        "${CMAKE_SOURCE_DIR}/tests/simulation/protocol/*.cpp"
                                        "${CMAKE_SOURCE_DIR}/tests/simulation/sim/*.cpp"
                                        "${CMAKE_SOURCE_DIR}/tests/simulation/mutants/*.cpp")
    add_executable(mutated EXCLUDE_FROM_ALL ${mutated})
    set_target_properties(mutated PROPERTIES UNITY_BUILD OFF)  # test cases share names
    target_include_directories(mutated PRIVATE ${PAPILIO_TEST_INCLUDES}
                                               "${PAPILIO_INCLUDE_ROOT}/fault")
    target_link_libraries(mutated PRIVATE papilio_core GTest::gmock GTest::gtest_main)
    target_precompile_headers(mutated PRIVATE <gmock/gmock.h> <gtest/gtest.h>)
    target_compile_definitions(mutated PRIVATE PAPILIO_MUTANTS
                                               PAPILIO_TEST_DATA="${CMAKE_SOURCE_DIR}/tests/simulation/sim")
  endif()
  papilio_tests(control MODULES control)
  papilio_tests(shm_transport MODULES shm_transport)
  papilio_tests(linked MODULES engine control shm_transport)
  if(PAPILIO_UCX)
    papilio_tests(ucx_transport MODULES ucx_transport)
    foreach(target ucx_transport_test ucx_transport_cases)  # they replace functions of UCX
      target_link_libraries(${target} PRIVATE papilio_ucx_libs)
    endforeach()
  endif()
  # Lives through a trace that PAPILIO_TRACE left: tests/simulation/replay/main.cpp.
  set(replay tests/simulation/replay/replay.cpp tests/simulation/replay/story.cpp
             tests/simulation/sim/words.cpp)
  add_executable(papilio_replay tests/simulation/replay/main.cpp ${replay})
  target_include_directories(papilio_replay PRIVATE ${PAPILIO_TEST_INCLUDES})
  target_link_libraries(papilio_replay PRIVATE papilio_trace)
  papilio_tests(engine MODULES engine SOURCES ${replay}
                csrc/process_group/collectives/agreed_requests.cpp
                csrc/process_group/collectives/strict_requests.cpp
                csrc/process_group/collectives/scratch.cpp)
  set_target_properties(engine_cases PROPERTIES UNITY_BUILD ${PAPILIO_UNITY})
  papilio_publish(process_group)
  papilio_tests(process_group SOURCES csrc/process_group/work/callback_threads.cpp
                              csrc/process_group/collectives/scratch.cpp)
  foreach(target process_group_test process_group_cases engine_test engine_cases)
    target_include_directories(${target} PRIVATE "${PAPILIO_INCLUDE_ROOT}/process_group")
  endforeach()
  papilio_tests(steady MODULES engine control shm_transport ucx_transport
                SOURCES csrc/process_group/transports.cpp csrc/process_group/network.cpp)
  if(TARGET steady_test)
    target_include_directories(steady_test PRIVATE "${PAPILIO_INCLUDE_ROOT}/process_group")
    target_include_directories(steady_cases PRIVATE "${PAPILIO_INCLUDE_ROOT}/process_group")
  endif()
  papilio_tests(slices MODULES slices cuda SOURCES tests/unit/engine/oracle.cpp)
  include(Fuzz)
endif()

if(PAPILIO_BENCH)
  # Not part of `all`: `make measure NAME=bench-micro` builds and runs it.
  find_package(benchmark QUIET)
  file(GLOB micro_sources CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/bench/micro/*.cpp")
  if(benchmark_FOUND)
    add_executable(papilio_micro EXCLUDE_FROM_ALL ${micro_sources})
    target_link_libraries(papilio_micro PRIVATE papilio_engine papilio_fault papilio_core
                          benchmark::benchmark benchmark::benchmark_main)
  endif()
endif()
