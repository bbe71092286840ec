/* The smaller of two integers. */
#ifndef EMQ_UTIL_MIN_H
#define EMQ_UTIL_MIN_H

static inline long long emq_min(long long a, long long b) { return a < b ? a : b; }

#endif
