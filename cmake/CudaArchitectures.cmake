# Sets CMAKE_CUDA_ARCHITECTURES to those GPUs from V100 to B200 that this nvcc can compile for.
find_program(nvcc NAMES ${CMAKE_CUDA_COMPILER} $ENV{CUDACXX} nvcc PATHS /usr/local/cuda/bin
             NO_CACHE REQUIRED)
execute_process(COMMAND "${nvcc}" --list-gpu-arch OUTPUT_VARIABLE known ERROR_QUIET)
set(usable "")
foreach(architecture 70 75 80 90 100)
  if(known MATCHES "compute_${architecture}\n")
    list(APPEND usable ${architecture})
  endif()
endforeach()
if(NOT usable)
  message(FATAL_ERROR "${nvcc} --list-gpu-arch names no GPU that the kernels support")
endif()
list(POP_BACK usable newest)  # also as PTX, which the driver compiles for later GPUs
list(TRANSFORM usable APPEND -real)
set(CMAKE_CUDA_ARCHITECTURES ${usable} ${newest})
message(STATUS "CUDA architectures: ${CMAKE_CUDA_ARCHITECTURES}")
