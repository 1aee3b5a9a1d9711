# papilio/_C.so: the process_group module, the only one that sees torch. The targets of torch's own
# CMake package want the CUDA toolkit; three shared libraries and two folders are all we need.
if(NOT PAPILIO_TORCH_FOLDER)
  papilio_package_folder(torch PAPILIO_TORCH_FOLDER)
endif()
execute_process(
  COMMAND "${PAPILIO_PYTHON_EXECUTABLE}" -c
          "import sysconfig; print(sysconfig.get_path('include'))"
  OUTPUT_VARIABLE PAPILIO_PYTHON_INCLUDE OUTPUT_STRIP_TRAILING_WHITESPACE)

# The torch minor that this build is for: in the package, to refuse another one at import, and in the
# command line, so that everything is compiled anew when the package was exchanged.
file(STRINGS "${PAPILIO_TORCH_FOLDER}/include/torch/headeronly/version.h" lines
     REGEX "#define TORCH_VERSION_M(AJOR|INOR) ")
string(REGEX MATCHALL "[0-9]+" numbers "${lines}")
list(JOIN numbers "." PAPILIO_TORCH_MINOR)
if(NOT PAPILIO_TORCH_MINORS)  # all that the package has extensions for
  set(PAPILIO_TORCH_MINORS "${PAPILIO_TORCH_MINOR}")
endif()
file(CONFIGURE OUTPUT "${PAPILIO_PYTHON_OUTPUT}/_built.py" CONTENT
     "\"\"\"Made by CMake: what this build is for.\"\"\"\n\nTORCH = \"${PAPILIO_TORCH_MINORS}\"\n")

papilio_publish(keys)
papilio_publish(process_group)
add_library(papilio_python_headers INTERFACE)  # torch's folder also has pybind11
target_include_directories(papilio_python_headers INTERFACE "${PAPILIO_INCLUDE_ROOT}/keys")
target_include_directories(papilio_python_headers SYSTEM INTERFACE
  "${PAPILIO_TORCH_FOLDER}/include" "${PAPILIO_TORCH_FOLDER}/include/torch/csrc/api/include"
  "${PAPILIO_PYTHON_INCLUDE}")

# papilio/_keys.so links no torch.
add_library(papilio_keys MODULE csrc/keys/module.cpp csrc/keys/miner.cpp
                                csrc/keys/pieces.cpp csrc/keys/system_calls.cpp)
set_target_properties(papilio_keys PROPERTIES
  OUTPUT_NAME _keys PREFIX "" LIBRARY_OUTPUT_DIRECTORY "${PAPILIO_PYTHON_OUTPUT}"
  SKIP_BUILD_RPATH ${PAPILIO_WHEEL})
target_compile_options(papilio_keys PRIVATE -Og)  # its time is spent in libraries
target_link_libraries(papilio_keys PRIVATE papilio_python_headers papilio_control papilio_engine)
target_link_options(papilio_keys PRIVATE -Wl,--exclude-libs,ALL)

# Each unit spends about 20 s on torch's headers, and a precompiled header saves less than it costs.
# The module is therefore two units: the path of a collective, and the code that runs at the start of
# a group or binds to Python, which is hardly optimized.
set(module "${CMAKE_SOURCE_DIR}/csrc/process_group")
file(GLOB_RECURSE hot CONFIGURE_DEPENDS "${module}/*.cpp")
set(cold ${hot})
list(FILTER cold INCLUDE REGEX
     "/process_group/(python/.*|membership/.*|work/errors|transports|links|network|process)\\.cpp$")
list(FILTER cold EXCLUDE REGEX "/membership/(active_group|group_membership)\\.cpp$")
list(REMOVE_ITEM hot ${cold})
add_library(papilio_C_hot OBJECT ${hot})
add_library(papilio_C_cold OBJECT ${cold})
target_compile_options(papilio_C_cold PRIVATE -Og)
foreach(unit papilio_C_hot papilio_C_cold)
  set_target_properties(${unit} PROPERTIES UNITY_BUILD_BATCH_SIZE 0)
  target_compile_definitions(${unit} PRIVATE TORCH_EXTENSION_NAME=_C USE_C10D=1 USE_DISTRIBUTED=1
                             PAPILIO_TORCH_MINOR="${PAPILIO_TORCH_MINOR}"
                             PAPILIO_VERSION="${PROJECT_VERSION}")
  target_include_directories(${unit} PRIVATE "${PAPILIO_INCLUDE_ROOT}/process_group")
  target_link_libraries(${unit} PRIVATE papilio_python_headers papilio_engine papilio_control
                        papilio_ucx_transport papilio_shm_transport papilio_cuda)
  if(PAPILIO_WHEEL)  # errors name their file, which installers unpack to another folder each time
    target_compile_options(${unit} PRIVATE "-ffile-prefix-map=${CMAKE_SOURCE_DIR}/=")
  endif()
endforeach()

# The cold unit comes last, because the linker keeps the first copy of each template's functions.
set(units C_hot engine fault core shm_transport tcp_transport ucx_transport control tls slices cuda
          C_cold)
list(TRANSFORM units REPLACE ".+" "$<TARGET_OBJECTS:papilio_\\0>")
add_library(papilio_C MODULE ${units})
add_dependencies(papilio_C papilio_keys)
set_target_properties(papilio_C PROPERTIES
  OUTPUT_NAME _C PREFIX "" LIBRARY_OUTPUT_DIRECTORY "${PAPILIO_PYTHON_OUTPUT}"
  INSTALL_RPATH "$ORIGIN/${PAPILIO_SITE_PACKAGES}/torch/lib:$ORIGIN/${PAPILIO_SITE_PACKAGES}/libucx/lib"
  BUILD_WITH_INSTALL_RPATH ${PAPILIO_WHEEL}
  BUILD_RPATH "${PAPILIO_TORCH_FOLDER}/lib;${PAPILIO_UCX_FOLDER}/lib")
target_link_libraries(papilio_C PRIVATE papilio_engine papilio_control papilio_ucx_transport
  papilio_shm_transport papilio_cuda papilio_fault papilio_core Threads::Threads
  "${PAPILIO_TORCH_FOLDER}/lib/libtorch_python.so" "${PAPILIO_TORCH_FOLDER}/lib/libtorch_cpu.so"
  "${PAPILIO_TORCH_FOLDER}/lib/libc10.so")
# Of the libraries within, as that of OpenSSL in a wheel, nobody else sees a name.
target_link_options(papilio_C PRIVATE -Wl,--allow-shlib-undefined -Wl,--exclude-libs,ALL)

# A module of its own that torch loads, of the files in one folder below `root`; never shipped.
function(papilio_torch_module name root folder output)
  file(GLOB files CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/${root}/${folder}/*.cpp")
  add_library(${name} MODULE ${files})
  set_target_properties(${name} PROPERTIES
    PREFIX "" LIBRARY_OUTPUT_DIRECTORY "${output}" BUILD_RPATH "${PAPILIO_TORCH_FOLDER}/lib")
  target_include_directories(${name} PRIVATE "${CMAKE_SOURCE_DIR}/${root}"
    "${PAPILIO_INCLUDE_ROOT}/engine")
  target_include_directories(${name} SYSTEM PRIVATE
    "${PAPILIO_TORCH_FOLDER}/include" "${PAPILIO_TORCH_FOLDER}/include/torch/csrc/api/include"
    "${PAPILIO_PYTHON_INCLUDE}")
  target_compile_definitions(${name} PRIVATE USE_C10D=1 USE_DISTRIBUTED=1)
  target_link_libraries(${name} PRIVATE Threads::Threads ${ARGN} papilio_core
    "${PAPILIO_TORCH_FOLDER}/lib/libtorch_python.so" "${PAPILIO_TORCH_FOLDER}/lib/libtorch_cpu.so"
    "${PAPILIO_TORCH_FOLDER}/lib/libc10.so")
  target_link_options(${name} PRIVATE -Wl,--allow-shlib-undefined)
endfunction()

if(NOT PAPILIO_WHEEL)
  # A device without hardware, for the Python tests.
  papilio_torch_module(papilio_fake_device tests/unit process_group/fake_device
                       "${CMAKE_BINARY_DIR}/tests")
  include(CudaStandIn)
endif()
