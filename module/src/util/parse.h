/* Strict integer parsing. Only the canonical form is accepted: no plus sign, leading zeros or whitespace.
 *
 * Both functions return false and leave `number` unchanged if the input is invalid. */
#ifndef EMQ_UTIL_PARSE_H
#define EMQ_UTIL_PARSE_H

#include <stdbool.h>
#include <stddef.h>

#define EMQ_MAX_INT 9007199254740991LL /* 2^53 - 1, the largest safe integer in Lua */
#define EMQ_MAX_COUNTER 999999999999999LL

/* Parse a stored counter: a decimal of at most 15 characters, optionally negative. */
bool emq_parse_counter(const char *text, size_t len, long long *number);

/* Parse an argument: an unsigned decimal from `min` to `max`. */
bool emq_parse_int(const char *text, size_t len, long long min, long long max, long long *number);

#endif
