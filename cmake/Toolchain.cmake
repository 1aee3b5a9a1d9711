# Compiler settings of every module.
if(CMAKE_CXX_COMPILER_ID STREQUAL GNU AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16)
  message(FATAL_ERROR "Papilio needs GCC 16 or newer, but ${CMAKE_CXX_COMPILER} is GCC "
                      "${CMAKE_CXX_COMPILER_VERSION}. Set CXX to a newer g++, and delete "
                      "${CMAKE_BINARY_DIR}.")
endif()
set(CMAKE_CXX_STANDARD 23)
# No source is a C++ module, and a source that CMake scans for imports stays out of unity builds.
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_VISIBILITY_INLINES_HIDDEN ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
# The kernels ask for -O3 themselves; elsewhere it only lengthens the build.
string(REPLACE "-O3" "-O2" CMAKE_CXX_FLAGS_RELEASE "${CMAKE_CXX_FLAGS_RELEASE}")

find_program(PAPILIO_CCACHE ccache)
if(PAPILIO_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  # The precompiled header of the tests has time stamps; ccache may ignore them because the build
  # system already orders header and users.
  set(CMAKE_CXX_COMPILER_LAUNCHER ${CMAKE_COMMAND} -E env
      CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_mtime,include_file_ctime)
  if(PAPILIO_WHEEL)  # installers unpack the sources to another folder each time
    list(APPEND CMAKE_CXX_COMPILER_LAUNCHER "CCACHE_BASEDIR=${CMAKE_SOURCE_DIR}" CCACHE_NOHASHDIR=1)
  endif()
  list(APPEND CMAKE_CXX_COMPILER_LAUNCHER ${PAPILIO_CCACHE})
endif()
find_program(PAPILIO_MOLD mold)
if(PAPILIO_MOLD)
  add_link_options(-fuse-ld=mold)
endif()

# Sanitizers need line numbers, which cost a fifth of the compiler's time. The preset `release` has
# only function names, and the preset `dev` has everything.
add_compile_options($<$<AND:$<COMPILE_LANGUAGE:CXX>,$<CONFIG:RelWithDebInfo>>:-g1>)
# -ffp-contract=off: a fused multiply-add would make results depend on the processor.
add_compile_options(-Wall -Wextra -Wshadow $<$<BOOL:${PAPILIO_WERROR}>:-Werror> -ffp-contract=off)
# Skylake and its successors up to Cascade Lake decode a loop anew in each turn when one of its jumps
# touches a multiple of 32 bytes. Without this, chance decides how fast the sums are.
if(CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  include(CheckCXXCompilerFlag)
  set(padded -Wa,-mbranches-within-32B-boundaries)
  check_cxx_compiler_flag(${padded} PAPILIO_PADS_JUMPS)
  if(PAPILIO_PADS_JUMPS)
    add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:${padded}>")
  endif()
endif()
if(CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  # The units are large, and g++ would collect its garbage from 128 MiB on.
  add_compile_options($<$<COMPILE_LANGUAGE:CXX>:--param=ggc-min-heapsize=786432>)
endif()
if(PAPILIO_SANITIZE)
  add_compile_options(-fsanitize=${PAPILIO_SANITIZE} -fno-omit-frame-pointer
                      -fno-sanitize-recover=all)
  # The sanitizer calls dlopen() in place of the program, and gets an RPATH of that but no RUNPATH.
  add_link_options(-fsanitize=${PAPILIO_SANITIZE} LINKER:--disable-new-dtags)
  if(PAPILIO_SANITIZE MATCHES "undefined")
    # Its check of virtual tables reads memory through a pipe: without descriptors, which some tests
    # bring about, it reports good objects.
    add_compile_options(-fno-sanitize=vptr)
  endif()
  if(PAPILIO_SANITIZE MATCHES "thread")
    # The thread sanitizer does not know stand-alone fences; asio's locks order the same accesses.
    add_compile_definitions(ASIO_DISABLE_FENCED_BLOCK)
  endif()
endif()

find_package(Threads REQUIRED)
if(PAPILIO_WHEEL)  # within, where it can be had so: other hosts may lack this version of it
  set(OPENSSL_USE_STATIC_LIBS ON)
  find_package(OpenSSL QUIET COMPONENTS Crypto SSL)
  set(OPENSSL_USE_STATIC_LIBS OFF)
endif()
if(PAPILIO_PREFIX)  # what the system lacks may be in the environment: conda's have headers
  find_package(OpenSSL QUIET COMPONENTS Crypto SSL)
  find_path(PAPILIO_ASIO_INCLUDE asio.hpp)
  list(APPEND CMAKE_PREFIX_PATH "${PAPILIO_PREFIX}")
endif()
find_package(OpenSSL REQUIRED COMPONENTS Crypto SSL)
find_path(PAPILIO_ASIO_INCLUDE asio.hpp)
if(NOT PAPILIO_ASIO_INCLUDE)
  message(FATAL_ERROR "asio.hpp is missing; install it with: apt-get install -y libasio-dev")
endif()
include_directories(SYSTEM "${PAPILIO_ASIO_INCLUDE}")
