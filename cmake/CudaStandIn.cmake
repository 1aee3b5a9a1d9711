# The stand-in for CUDA and NCCL (tests/cuda_stand_in). It takes the headers of the CUDA runtime that
# torch has installed, and so needs no toolkit.
set(folder "${CMAKE_SOURCE_DIR}/tests/cuda_stand_in")
set(headers "${PAPILIO_TORCH_FOLDER}/../nvidia/cu13/include")
if(NOT EXISTS "${headers}/cuda_runtime_api.h")
  add_custom_target(papilio_stand_in COMMAND ${CMAKE_COMMAND} -E echo
                    "The GPU tests will fail, because the stand-in needs a torch for CUDA 13")
  return()
endif()

# UCX's CUDA module needs it. It is loaded with the stand-in, so one preloaded library suffices.
add_library(papilio_stand_in_nvml SHARED "${folder}/nvml/nvml.cpp")
set_target_properties(papilio_stand_in_nvml PROPERTIES OUTPUT_NAME nvidia-ml SUFFIX .so.1)

file(GLOB sources CONFIGURE_DEPENDS "${folder}/*.cpp")
list(REMOVE_ITEM sources "${folder}/operators.cpp")
add_library(papilio_stand_in MODULE ${sources})
target_include_directories(papilio_stand_in PRIVATE "${folder}" "${CMAKE_SOURCE_DIR}")
target_include_directories(papilio_stand_in SYSTEM PRIVATE "${headers}")
target_link_libraries(papilio_stand_in PRIVATE papilio_stand_in_nvml Threads::Threads
                                               ${CMAKE_DL_LIBS})
# At -O2, GCC does not vectorize these loops.
set_source_files_properties("${folder}/collectives.cpp" "${folder}/kernel_code.cpp"
                            PROPERTIES COMPILE_OPTIONS "-O3;-fno-trapping-math;-ffp-contract=off")
# By this name, torch takes it for the driver too.
target_link_options(papilio_stand_in PRIVATE LINKER:-soname,libcuda.so.1 LINKER:--no-as-needed)
set_target_properties(papilio_stand_in PROPERTIES OUTPUT_NAME cuda SUFFIX .so.1
                      UNITY_BUILD_BATCH_SIZE 0 BUILD_RPATH_USE_ORIGIN ON)

add_library(papilio_stand_in_operators MODULE "${folder}/operators.cpp")
add_dependencies(papilio_stand_in papilio_stand_in_operators)
target_include_directories(papilio_stand_in_operators SYSTEM PRIVATE
  "${PAPILIO_TORCH_FOLDER}/include")
target_compile_options(papilio_stand_in_operators PRIVATE -Og)
target_link_libraries(papilio_stand_in_operators PRIVATE
  "${PAPILIO_TORCH_FOLDER}/lib/libtorch_cpu.so" "${PAPILIO_TORCH_FOLDER}/lib/libc10.so")
set_target_properties(papilio_stand_in_operators PROPERTIES OUTPUT_NAME operators PREFIX "")

set_target_properties(papilio_stand_in papilio_stand_in_nvml papilio_stand_in_operators PROPERTIES
  CXX_VISIBILITY_PRESET default LIBRARY_OUTPUT_DIRECTORY "${CMAKE_BINARY_DIR}/tests/stand_in")
