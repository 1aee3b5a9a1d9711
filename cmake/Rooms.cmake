# One static library per folder of csrc. Each room publishes an include directory that holds only
# itself, so including a header of a room that is not in DEPENDS does not compile.
set(PAPILIO_INCLUDE_ROOT "${CMAKE_BINARY_DIR}/include")
set(PAPILIO_TEST_INCLUDES "${CMAKE_SOURCE_DIR}/tests/unit" "${CMAKE_SOURCE_DIR}/tests/simulation")

function(papilio_publish room)
  set(folder "${PAPILIO_INCLUDE_ROOT}/${room}")
  file(MAKE_DIRECTORY "${folder}")
  if(NOT EXISTS "${folder}/${room}")
    file(CREATE_LINK "${CMAKE_SOURCE_DIR}/csrc/${room}" "${folder}/${room}" SYMBOLIC)
  endif()
endfunction()

function(papilio_room room)
  cmake_parse_arguments(ARG "" "" "DEPENDS;EXTERNAL" ${ARGN})
  papilio_publish(${room})
  file(GLOB_RECURSE sources CONFIGURE_DEPENDS "${CMAKE_SOURCE_DIR}/csrc/${room}/*.cpp")
  if(NOT sources)
    return()
  endif()
  add_library(papilio_${room} STATIC ${sources})
  target_include_directories(papilio_${room} PUBLIC "${PAPILIO_INCLUDE_ROOT}/${room}")
  foreach(dependency ${ARG_DEPENDS})
    target_link_libraries(papilio_${room} PUBLIC papilio_${dependency})
  endforeach()
  target_link_libraries(papilio_${room} PRIVATE ${ARG_EXTERNAL})
  # One unit parses each header and optimizes each template once, and inlines across the files.
  # Names in the anonymous namespaces of a room must therefore differ.
  set_target_properties(papilio_${room} PROPERTIES UNITY_BUILD_BATCH_SIZE 0)
endfunction()

# The two lane interfaces of the engine room, for the rooms that implement them: they see
# engine/transport.hpp and engine/control_plane.hpp; engine/engine.hpp does not compile for them.
function(papilio_lanes_interface)
  papilio_publish(engine)
  add_library(papilio_lanes INTERFACE)
  target_include_directories(papilio_lanes INTERFACE "${PAPILIO_INCLUDE_ROOT}/engine")
  target_link_libraries(papilio_lanes INTERFACE papilio_core)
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

# All of tests/*/<room>/*.cpp, as one executable <room>_test. SOURCES: files of a room that is no
# library.
function(papilio_tests room)
  cmake_parse_arguments(ARG "" "" "ROOMS;SOURCES" ${ARGN})
  file(GLOB folder "${CMAKE_SOURCE_DIR}/tests/*/${room}")
  file(GLOB sources CONFIGURE_DEPENDS "${folder}/*.cpp")
  if(NOT sources)
    return()
  endif()
  foreach(needed ${ARG_ROOMS})
    if(NOT TARGET papilio_${needed})
      return()
    endif()
  endforeach()
  set(cases ${sources})  # what they have in common, as the simulator, runs often enough for -O2
  list(FILTER cases INCLUDE REGEX "_test\\.cpp$")
  list(REMOVE_ITEM sources ${cases})
  find_package(GTest REQUIRED)
  add_library(${room}_cases OBJECT ${cases})
  papilio_compile_as_test_cases(${room}_cases)
  set_target_properties(${room}_cases PROPERTIES UNITY_BUILD OFF)  # many have the same names
  add_executable(${room}_test $<TARGET_OBJECTS:${room}_cases> ${sources} ${ARG_SOURCES})
  foreach(target ${room}_cases ${room}_test)
    target_include_directories(${target} PRIVATE ${PAPILIO_TEST_INCLUDES})
    foreach(needed ${ARG_ROOMS})
      target_link_libraries(${target} PRIVATE papilio_${needed})
    endforeach()
    target_link_libraries(${target} PRIVATE GTest::gtest GTest::gmock GTest::gtest_main)
    target_compile_definitions(${target} PRIVATE
                               PAPILIO_TEST_DATA="${folder}")
  endforeach()
  # `make test` leaves out the suites whose names begin with "Slow".
  include(GoogleTest)
  set(discovery ${room}_test TEST_PREFIX ${room}. DISCOVERY_MODE PRE_TEST DISCOVERY_TIMEOUT 120
      NO_PRETTY_VALUES WORKING_DIRECTORY "${CMAKE_SOURCE_DIR}")
  gtest_discover_tests(${discovery} TEST_FILTER "-Slow*" PROPERTIES LABELS quick)
  gtest_discover_tests(${discovery} TEST_FILTER "Slow*" PROPERTIES LABELS slow)
endfunction()
