// SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause
/* The same programs for kernels without atomic operations that return a value. */
#define NO_FETCH
#include "sockets.bpf.c"
