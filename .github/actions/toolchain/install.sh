#!/bin/bash
# Installs GCC 16 and CMake 4.4 from conda-forge into /usr/local, because Ubuntu 24.04 lacks them.
set -euo pipefail

# The compiler links against the libraries in its prefix first, so CMake's OpenSSL stays apart.
prefix=/opt/papilio-gcc
micromamba create -y -q -p $prefix --override-channels -c conda-forge gxx_impl_linux-64=16
micromamba create -y -q -p /opt/papilio-cmake --override-channels -c conda-forge cmake=4.4

# The compiler uses the system's C library and headers, as the -dev packages expect.
for name in c++ g++; do
  printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' $prefix/bin/x86_64-conda-linux-gnu-g++ \
    >/usr/local/bin/$name
  chmod +x /usr/local/bin/$name
done
ln -sf /opt/papilio-cmake/bin/{cmake,ctest} /usr/local/bin

# The loader has to find the compiler's runtime libraries before the system's older ones.
cp -a $prefix/lib/lib{stdc++,gcc_s,asan,tsan,ubsan}.so.* /usr/local/lib
ldconfig

# The fuzzers' clang reads this file, and would otherwise use the system's C++ library.
library=$(dirname "$(g++ -print-libgcc-file-name)")
mkdir -p /usr/lib/llvm-22/bin
echo "--gcc-install-dir=$library" >/usr/lib/llvm-22/bin/clang++.cfg
