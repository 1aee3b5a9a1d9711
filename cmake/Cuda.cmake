# The cuda module. It needs no toolkit: the library contains the source of the kernels, and compiles it
# with torch's NVRTC when a job starts. See docs/gpu.md.
set(PAPILIO_CUDA_INCLUDE "${PAPILIO_INCLUDE_ROOT}/cuda")
file(MAKE_DIRECTORY "${PAPILIO_CUDA_INCLUDE}")
if(NOT EXISTS "${PAPILIO_CUDA_INCLUDE}/cuda")
  file(CREATE_LINK "${CMAKE_SOURCE_DIR}/cuda" "${PAPILIO_CUDA_INCLUDE}/cuda" SYMBOLIC)
endif()

set(embedded "${CMAKE_SOURCE_DIR}/cuda/element.hpp" "${CMAKE_SOURCE_DIR}/cuda/bodies.hpp"
             "${CMAKE_SOURCE_DIR}/cuda/kernels.cu")
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${embedded})
set(constants kElementSource kBodiesSource kKernelsSource)
set(definitions "")
foreach(path constant IN ZIP_LISTS embedded constants)
  file(READ "${path}" text)
  string(APPEND definitions "inline constexpr const char* ${constant} = R\"source(${text})source\";\n")
endforeach()
file(CONFIGURE OUTPUT "${PAPILIO_CUDA_INCLUDE}/kernel_sources.hpp" @ONLY
     CONTENT "#pragma once\n@definitions@")

file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/cuda/*.cpp")
add_library(papilio_cuda STATIC ${sources})
target_include_directories(papilio_cuda PUBLIC "${PAPILIO_CUDA_INCLUDE}")
target_link_libraries(papilio_cuda PUBLIC papilio_slices PRIVATE ${CMAKE_DL_LIBS})
