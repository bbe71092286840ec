/* ctypes harness that fills a table using an allocator whose n-th call fails. */
#include <stdlib.h>
#include <string.h>

#include "util/table.h"

struct item {
    struct emq_entry entry;
    int number;
};

static long calls, failing_call, live_blocks;

static void *failing_alloc(size_t bytes) {
    if (++calls == failing_call) return NULL;
    live_blocks++;
    return malloc(bytes);
}

static void counting_free(void *block) {
    live_blocks--;
    free(block);
}

static struct emq_span name_of(const char *names, int number) { return (struct emq_span){names + 8 * number, 8}; }

/* Check that exactly the first `count` names are found, each at the right item. */
static int is_consistent(const struct emq_table *table, const char *names, int count, int total) {
    if (table->count != (uint32_t)count) return 0;
    for (int i = 0; i < total; i++) {
        struct item *found = emq_table_find(table, name_of(names, i));
        if (i < count ? found == NULL || found->number != i || found != emq_table_at(table, (uint32_t)i)
                      : found != NULL)
            return 0;
    }
    return 1;
}

/* Add `total` items, reserving `step` at a time and retrying after a failure. Returns the number of allocator calls,
 * or a negative code if an invariant was violated. */
long table_fill(int total, int step, long fail_at);
long table_fill(int total, int step, long fail_at) {
    static struct item first[EMQ_TABLE_INLINE];
    struct emq_table table;
    char *names = malloc(8 * (size_t)total + 1);
    long error = 0;
    calls = live_blocks = 0;
    failing_call = fail_at;
    for (int i = 0; i < total; i++)
        memcpy(names + 8 * i,
               (char[8]){'n', 'a', 'm', 'e', (char)(i >> 14), (char)(i >> 7 & 127), (char)(i & 127), '.'}, 8);
    emq_table_init(&table, sizeof(struct item), first);
    for (int i = 0; i < total;) {
        int reserved =
            step > 0 && i % step == 0 && emq_table_reserve(&table, (uint32_t)step, failing_alloc, counting_free);
        long calls_before = calls;
        for (int end = i + (reserved ? step : 1); i < end && i < total;) {
            struct item *item = emq_table_add(&table, name_of(names, i), failing_alloc, counting_free);
            if (item != NULL) item->number = i++;
            if (item == NULL && (reserved || !is_consistent(&table, names, i, total))) error = -1;
            if (error) end = total = i;
        }
        if (reserved && calls != calls_before) error = -2;
    }
    if (!error && !is_consistent(&table, names, total, total)) error = -3;
    emq_table_free(&table, counting_free);
    free(names);
    return error ? error : live_blocks != 0 ? -4 : calls;
}
