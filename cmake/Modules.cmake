# One static library per folder of csrc. Each module publishes an include directory that holds only
# itself, so including a header of a module that is not in DEPENDS does not compile.
set(PAPILIO_INCLUDE_ROOT "${CMAKE_BINARY_DIR}/include")
set(PAPILIO_TEST_INCLUDES "${CMAKE_SOURCE_DIR}/tests/unit" "${CMAKE_SOURCE_DIR}/tests/simulation")

function(papilio_publish module)
  set(folder "${PAPILIO_INCLUDE_ROOT}/${module}")
  file(MAKE_DIRECTORY "${folder}")
  if(NOT EXISTS "${folder}/${module}")
    file(CREATE_LINK "${CMAKE_SOURCE_DIR}/csrc/${module}" "${folder}/${module}" SYMBOLIC)
  endif()
endfunction()

function(papilio_module module)
  cmake_parse_arguments(ARG "" "" "DEPENDS;EXTERNAL" ${ARGN})
  papilio_publish(${module})
  file(GLOB_RECURSE sources CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/csrc/${module}/*.cpp")
  if(NOT sources)
    return()
  endif()
  add_library(papilio_${module} STATIC ${sources})
  target_include_directories(papilio_${module} PUBLIC "${PAPILIO_INCLUDE_ROOT}/${module}")
  foreach(dependency ${ARG_DEPENDS})
    target_link_libraries(papilio_${module} PUBLIC papilio_${dependency})
  endforeach()
  target_link_libraries(papilio_${module} PRIVATE ${ARG_EXTERNAL})
  # One unit parses each header and optimizes each template once, and inlines across the files.
  # Names in the anonymous namespaces of a module must therefore differ.
  set_target_properties(papilio_${module} PROPERTIES UNITY_BUILD_BATCH_SIZE 0)
endfunction()

# The two transport interfaces of the engine module, for the modules that implement them: they see
# engine/transport.hpp and engine/control_plane.hpp; engine/engine.hpp does not compile for them.
function(papilio_transport_interfaces)
  papilio_publish(engine)
  add_library(papilio_interfaces INTERFACE)
  target_include_directories(papilio_interfaces INTERFACE "${PAPILIO_INCLUDE_ROOT}/engine")
  target_link_libraries(papilio_interfaces INTERFACE papilio_core)
endfunction()

# All test cases share one precompiled header of GoogleTest, which takes longer to build than most
# of their files.
function(papilio_compile_as_test_cases target)
  set(options $<$<NOT:$<CONFIG:Debug>>:-O1>)
  if(NOT TARGET test_headers)
    file(CONFIGURE OUTPUT "${CMAKE_BINARY_DIR}/test_headers.cpp" CONTENT "\n")
    add_library(test_headers OBJECT "${CMAKE_BINARY_DIR}/test_headers.cpp")
    set_target_properties(test_headers PROPERTIES EXPORT_COMPILE_COMMANDS OFF)
    target_compile_options(test_headers PRIVATE ${options})
    target_link_libraries(test_headers PRIVATE GTest::gtest GTest::gmock)
    target_precompile_headers(test_headers PRIVATE <gmock/gmock.h> <gtest/gtest.h>)
  endif()
  target_compile_options(${target} PRIVATE ${options})
  target_precompile_headers(${target} REUSE_FROM test_headers)
endfunction()

# All of tests/*/<module>/*.cpp, as one executable <module>_test. SOURCES: files of a module that is no
# library.
function(papilio_tests module)
  cmake_parse_arguments(ARG "" "" "MODULES;SOURCES" ${ARGN})
  file(GLOB folder "${CMAKE_SOURCE_DIR}/tests/*/${module}")
  file(GLOB sources CONFIGURE_DEPENDS "${folder}/*.cpp")
  if(NOT sources)
    return()
  endif()
  foreach(needed ${ARG_MODULES})
    if(NOT TARGET papilio_${needed})
      return()
    endif()
  endforeach()
  set(cases ${sources})  # what they have in common, as the simulator, runs often enough for -O2
  list(FILTER cases INCLUDE REGEX "_test\\.cpp$")
  list(REMOVE_ITEM sources ${cases})
  find_package(GTest REQUIRED)
  add_library(${module}_cases OBJECT ${cases})
  papilio_compile_as_test_cases(${module}_cases)
  set_target_properties(${module}_cases PROPERTIES UNITY_BUILD OFF)  # many have the same names
  add_executable(${module}_test $<TARGET_OBJECTS:${module}_cases> ${sources} ${ARG_SOURCES})
  foreach(target ${module}_cases ${module}_test)
    target_include_directories(${target} PRIVATE ${PAPILIO_TEST_INCLUDES})
    foreach(needed ${ARG_MODULES})
      target_link_libraries(${target} PRIVATE papilio_${needed})
    endforeach()
    target_link_libraries(${target} PRIVATE GTest::gtest GTest::gmock GTest::gtest_main)
    target_compile_definitions(${target} PRIVATE
                               PAPILIO_TEST_DATA="${folder}")
  endforeach()
  # `make test` leaves out the suites whose names begin with "Slow".
  include(GoogleTest)
  set(discovery ${module}_test TEST_PREFIX ${module}. DISCOVERY_MODE PRE_TEST DISCOVERY_TIMEOUT 120
      NO_PRETTY_VALUES WORKING_DIRECTORY "${CMAKE_SOURCE_DIR}")
  gtest_discover_tests(${discovery} TEST_FILTER "-Slow*" PROPERTIES LABELS quick)
  gtest_discover_tests(${discovery} TEST_FILTER "Slow*" PROPERTIES LABELS slow)
endfunction()
