# The cuda room. The kernel bodies are headers that g++ compiles too: papilio_cuda_twins, and
# cuda_test with it, is there without any toolkit. PAPILIO_CUDA adds the kernels (papilio_cuda)
# and cuda_device_test. See docs/gpu.md.
set(PAPILIO_CUDA_INCLUDE "${PAPILIO_INCLUDE_ROOT}/cuda")
file(MAKE_DIRECTORY "${PAPILIO_CUDA_INCLUDE}")
if(NOT EXISTS "${PAPILIO_CUDA_INCLUDE}/cuda")
  file(CREATE_LINK "${CMAKE_SOURCE_DIR}/cuda" "${PAPILIO_CUDA_INCLUDE}/cuda" SYMBOLIC)
endif()
add_library(papilio_cuda_twins INTERFACE)
target_include_directories(papilio_cuda_twins INTERFACE "${PAPILIO_CUDA_INCLUDE}")
target_link_libraries(papilio_cuda_twins INTERFACE papilio_core)

# Call after the kernels have their target and the rooms theirs.
function(papilio_cuda_tests)
  if(TARGET papilio_cuda)
    # The tests need only the CPU's sums, and the preset `cuda` would otherwise compile the whole
    # engine a second time.
    add_library(papilio_cpu_sums STATIC csrc/engine/kernels/kernels.cpp
                                        csrc/engine/kernels/float_sum.cpp)
    target_include_directories(papilio_cpu_sums PUBLIC "${PAPILIO_INCLUDE_ROOT}/fault")
    target_link_libraries(papilio_cpu_sums PUBLIC papilio_lanes)
  else()
    add_library(papilio_cpu_sums ALIAS papilio_engine)
  endif()
  papilio_tests(cuda ROOMS cuda_twins cpu_sums)
  set(oracles "${CMAKE_SOURCE_DIR}/tests/unit/engine/oracle.cpp")
  target_sources(cuda_test PRIVATE ${oracles})
  if(TARGET papilio_cuda)
    file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/tests/unit/cuda/device/*_test.cpp")
    add_executable(cuda_device_test ${sources} ${oracles})
    target_include_directories(cuda_device_test PRIVATE ${PAPILIO_TEST_INCLUDES})
    target_link_libraries(cuda_device_test PRIVATE papilio_cuda papilio_cpu_sums GTest::gtest)
    add_executable(cuda_kernel_bench tests/unit/cuda/device/kernel_bench.cpp ${oracles})
    target_include_directories(cuda_kernel_bench PRIVATE ${PAPILIO_TEST_INCLUDES})
    target_link_libraries(cuda_kernel_bench PRIVATE papilio_cuda papilio_cpu_sums)
  endif()
endfunction()

if(PAPILIO_CUDA)
  if(NOT DEFINED CMAKE_CUDA_ARCHITECTURES)
    include(CudaArchitectures)
  endif()
  enable_language(CUDA)
  if(NOT CMAKE_CUDA20_STANDARD_COMPILE_OPTION)  # Debian's CMake 3.25 does not know nvcc's C++20
    set(CMAKE_CUDA20_STANDARD_COMPILE_OPTION -std=c++20)
    set(CMAKE_CUDA20_EXTENSION_COMPILE_OPTION -std=c++20)
  endif()
  set(CMAKE_CUDA_STANDARD 20)
  set(CMAKE_CUDA_RUNTIME_LIBRARY None)  # named below: cudart alone, not the device runtime
  find_package(CUDAToolkit REQUIRED)
  file(GLOB kernels CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/cuda/*.cu")
  add_library(papilio_cuda STATIC ${kernels})
  # In place of g++'s flags. No fused multiply-add; spills and every other warning are errors.
  set_property(TARGET papilio_cuda PROPERTY COMPILE_OPTIONS
    --fmad=false $<$<BOOL:${PAPILIO_WERROR}>:--Werror=all-warnings> --Wreorder
    -Xptxas=--verbose,--warn-on-spills,--warn-on-local-memory-usage
    -Xcompiler=-Wall,-Wextra,-Wshadow$<$<BOOL:${PAPILIO_WERROR}>:,-Werror>,-ffp-contract=off)
  if(PAPILIO_WHEEL)
    set_property(TARGET papilio_cuda PROPERTY CUDA_COMPILER_LAUNCHER ${CMAKE_CXX_COMPILER_LAUNCHER})
  else()  # the PTX stays, for tools/build_cuda.sh to read; ccache would not bring it back
    file(MAKE_DIRECTORY "${CMAKE_BINARY_DIR}/ptx")
    target_compile_options(papilio_cuda PRIVATE --keep --keep-dir=${CMAKE_BINARY_DIR}/ptx)
  endif()
  target_link_libraries(papilio_cuda PUBLIC papilio_cuda_twins CUDA::cudart_static papilio_lanes)
endif()
