/* Interned strings, and comparison and parsing of server strings. */
#ifndef EMQ_CORE_TEXT_H
#define EMQ_CORE_TEXT_H

#include <stdbool.h>

#include "core/server_api.h"
#include "util/span.h"

/* Frequently used field names and values, created once at load time. */
enum emq_interned_id {
    EMQ_ATTEMPTS,
    EMQ_STATE,
    EMQ_PAYLOAD,
    EMQ_GROUP,
    EMQ_MAX_ATTEMPTS,
    EMQ_PRIORITY,
    EMQ_UNSPENT,
    EMQ_PARENT,
    EMQ_CLAIM_ID,
    EMQ_CLAIMED_AT,
    EMQ_COMPLETED_AT,
    EMQ_RESULT,
    EMQ_WATCHERS,
    EMQ_PREFETCHED,
    EMQ_COUNT,
    EMQ_HISTORY,
    EMQ_CONCURRENCY,
    EMQ_PAUSED_FIELD,
    EMQ_PAUSED_UNTIL,
    EMQ_RATE,
    EMQ_PENDING,
    EMQ_ACTIVE,
    EMQ_ZERO,
    EMQ_ONE,
    EMQ_EMPTY,
    EMQ_INTERNED_COUNT
};
extern RedisModuleString *emq_interned[EMQ_INTERNED_COUNT];

#define EMQ_MAX_PRIORITY 100

void emq_intern_strings(void);

/* Return the interned decimal form of a priority, or of the score that is its negative. */
RedisModuleString *emq_priority_string(int priority);

static inline struct emq_span emq_span_of(const RedisModuleString *string) {
    struct emq_span text;
    text.ptr = RedisModule_StringPtrLen(string, &text.len);
    return text;
}

bool emq_equal(const RedisModuleString *a, const RedisModuleString *b);
bool emq_equal_cstr(const RedisModuleString *string, const char *text);

/* Parse a stored counter, using `default_value` for NULL. Returns false if it is malformed. */
bool emq_to_counter(const RedisModuleString *text, long long default_value, long long *number);

#endif
