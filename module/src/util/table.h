/* An append-only table of named items, used for the keys and lanes that a command has loaded.
 *
 * Items never move, so pointers to them stay valid. The caller provides storage for the first EMQ_TABLE_INLINE
 * items, usually on the stack, and each further chunk doubles in size. Small tables are searched linearly, so
 * single-job commands do no hashing. */
#ifndef EMQ_UTIL_TABLE_H
#define EMQ_UTIL_TABLE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "util/span.h"

#ifndef EMQ_TABLE_INLINE
#define EMQ_TABLE_INLINE 16
#endif
#define EMQ_TABLE_MAX_CHUNKS 24

/* The first member of every item. The name must outlive the table. */
struct emq_entry {
    struct emq_span name;
    uint32_t hash; /* valid only once the table has an index */
};

struct emq_table {
    size_t item_size;
    uint32_t count;
    uint32_t slots;   /* size of the index: a power of two, or 0 */
    uint32_t *index;  /* open addressing; each slot holds an item position + 1 */
    uint64_t lengths; /* bit n is set if some name's length is n modulo 64 */
    uint32_t chunks;  /* number of chunks in use */
    char *chunk[EMQ_TABLE_MAX_CHUNKS];
};

typedef void *(*emq_alloc_fn)(size_t bytes); /* returns NULL on failure */

void emq_table_init(struct emq_table *table, size_t item_size, void *inline_items);
void emq_table_free(struct emq_table *table, void (*release)(void *block));
void *emq_table_at_heap(const struct emq_table *table, uint32_t pos);

static inline void *emq_table_at(const struct emq_table *table, uint32_t pos) {
    return pos < EMQ_TABLE_INLINE ? table->chunk[0] + pos * table->item_size : emq_table_at_heap(table, pos);
}

/* Return the first item with this name, or NULL. */
void *emq_table_find(const struct emq_table *table, struct emq_span name);

/* Ensure that `extra` items can be added without allocating. On failure, return false and keep all items. */
bool emq_table_reserve(struct emq_table *table, uint32_t extra, emq_alloc_fn alloc, void (*release)(void *));

/* Append an item and return it, or NULL if allocation fails. Only its name is initialized. */
void *emq_table_add(struct emq_table *table, struct emq_span name, emq_alloc_fn alloc, void (*release)(void *));

#endif
