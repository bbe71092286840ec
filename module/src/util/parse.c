/* Strict integer parsing. See parse.h. */
#include "util/parse.h"

/* Reads at most 16 digits, so the result cannot overflow. */
static bool parse_digits(const char *text, size_t len, long long *number) {
    if (len == 0 || len > 16 || (text[0] == '0' && len > 1)) return false;
    long long sum = 0;
    for (size_t i = 0; i < len; i++) {
        if (text[i] < '0' || text[i] > '9') return false;
        sum = sum * 10 + (text[i] - '0');
    }
    *number = sum;
    return true;
}

bool emq_parse_counter(const char *text, size_t len, long long *number) {
    if (len > 15) return false;
    long long value;
    if (len > 1 && text[0] == '-') {
        if (text[1] == '0' || !parse_digits(text + 1, len - 1, &value)) return false;
        *number = -value;
        return true;
    }
    if (!parse_digits(text, len, &value)) return false;
    *number = value;
    return true;
}

bool emq_parse_int(const char *text, size_t len, long long min, long long max, long long *number) {
    long long value;
    if (!parse_digits(text, len, &value) || value < min || value > max) return false;
    *number = value;
    return true;
}
