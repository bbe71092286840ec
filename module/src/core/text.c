/* Interned strings, and comparison and parsing of server strings. See text.h. */
#include "core/text.h"

#include <string.h>

#include "util/parse.h"

RedisModuleString *emq_interned[EMQ_INTERNED_COUNT];
static RedisModuleString *priority_strings[2 * EMQ_MAX_PRIORITY + 1];

void emq_intern_strings(void) {
    static const char *const texts[EMQ_INTERNED_COUNT] = {
        [EMQ_ATTEMPTS] = "attempts",
        [EMQ_STATE] = "state",
        [EMQ_PAYLOAD] = "payload",
        [EMQ_GROUP] = "group",
        [EMQ_MAX_ATTEMPTS] = "max_attempts",
        [EMQ_PRIORITY] = "priority",
        [EMQ_UNSPENT] = "unspent",
        [EMQ_PARENT] = "parent",
        [EMQ_CLAIM_ID] = "claim",
        [EMQ_CLAIMED_AT] = "claimed_at",
        [EMQ_COMPLETED_AT] = "completed_at",
        [EMQ_RESULT] = "result",
        [EMQ_WATCHERS] = "watchers",
        [EMQ_PREFETCHED] = "prefetched",
        [EMQ_COUNT] = "count",
        [EMQ_HISTORY] = "history",
        [EMQ_CONCURRENCY] = "concurrency",
        [EMQ_PAUSED_FIELD] = "paused",
        [EMQ_PAUSED_UNTIL] = "paused_until",
        [EMQ_RATE] = "rate",
        [EMQ_PENDING] = "pending",
        [EMQ_ACTIVE] = "active",
        [EMQ_ZERO] = "0",
        [EMQ_ONE] = "1",
        [EMQ_EMPTY] = "",
    };
    for (int i = 0; i < EMQ_INTERNED_COUNT; i++)
        emq_interned[i] = RedisModule_CreateString(NULL, texts[i], strlen(texts[i]));
    for (int i = 0; i <= 2 * EMQ_MAX_PRIORITY; i++)
        priority_strings[i] = RedisModule_CreateStringFromLongLong(NULL, i - EMQ_MAX_PRIORITY);
}

RedisModuleString *emq_priority_string(int priority) { return priority_strings[priority + EMQ_MAX_PRIORITY]; }

bool emq_equal(const RedisModuleString *a, const RedisModuleString *b) {
    if (a == NULL || b == NULL) return a == b;
    struct emq_span x = emq_span_of(a), y = emq_span_of(b);
    return x.len == y.len && memcmp(x.ptr, y.ptr, x.len) == 0;
}

bool emq_equal_cstr(const RedisModuleString *string, const char *text) {
    if (string == NULL) return false;
    struct emq_span a = emq_span_of(string);
    return a.len == strlen(text) && memcmp(a.ptr, text, a.len) == 0;
}

bool emq_to_counter(const RedisModuleString *text, long long default_value, long long *number) {
    *number = default_value;
    if (text == NULL) return true;
    struct emq_span bytes = emq_span_of(text);
    return emq_parse_counter(bytes.ptr, bytes.len, number);
}
