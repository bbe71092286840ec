/* An append-only table of named items, used for the keys and lanes that a command has loaded. See table.h. */
#include "util/table.h"

#include <string.h>

static uint32_t hash_of(struct emq_span text) {
    const uint64_t multiplier = 0x9E3779B97F4A7C15ULL;
    uint64_t hash = text.len * multiplier, word;
    const char *ptr = text.ptr;
    size_t left = text.len;
    for (; left >= 8; ptr += 8, left -= 8) {
        memcpy(&word, ptr, 8);
        hash = (hash ^ word) * multiplier;
        hash ^= hash >> 29;
    }
    word = 0;
    memcpy(&word, ptr, left);
    hash = (hash ^ word) * multiplier;
    /* Job ids are sequential. Without this final mix they cluster in the index. */
    hash ^= hash >> 32;
    hash *= multiplier;
    return (uint32_t)(hash >> 32);
}

void emq_table_init(struct emq_table *table, size_t item_size, void *inline_items) {
    table->item_size = item_size;
    table->count = table->slots = 0;
    table->index = NULL;
    table->lengths = 0;
    table->chunks = 1;
    table->chunk[0] = inline_items;
}

void emq_table_free(struct emq_table *table, void (*release)(void *block)) {
    for (uint32_t k = 1; k < table->chunks; k++) release(table->chunk[k]);
    if (table->index != NULL) release(table->index);
}

/* Chunk k holds EMQ_TABLE_INLINE << k items. */
static uint32_t chunk_of(uint32_t pos) {
    uint32_t k = 0;
    for (uint32_t rest = (pos + EMQ_TABLE_INLINE) / EMQ_TABLE_INLINE; rest > 1; rest /= 2) k++;
    return k;
}

void *emq_table_at_heap(const struct emq_table *table, uint32_t pos) {
    uint32_t k = chunk_of(pos);
    size_t offset = pos + EMQ_TABLE_INLINE - ((size_t)EMQ_TABLE_INLINE << k);
    return table->chunk[k] + offset * table->item_size;
}

/* Compare the last byte first, because job keys share a long prefix. */
static int has_name(const struct emq_entry *entry, struct emq_span name) {
    if (entry->name.len != name.len) return 0;
    return name.len == 0 || (entry->name.ptr[name.len - 1] == name.ptr[name.len - 1] &&
                             memcmp(entry->name.ptr, name.ptr, name.len) == 0);
}

static uint64_t length_bit(struct emq_span name) { return 1ULL << (name.len % 64); }

void *emq_table_find(const struct emq_table *table, struct emq_span name) {
    if ((table->lengths & length_bit(name)) == 0) return NULL;
    if (table->index == NULL) {
        for (uint32_t i = 0; i < table->count; i++) {
            struct emq_entry *entry = emq_table_at(table, i);
            if (has_name(entry, name)) return entry;
        }
        return NULL;
    }
    uint32_t hash = hash_of(name);
    for (uint32_t slot = hash & (table->slots - 1); table->index[slot] != 0; slot = (slot + 1) & (table->slots - 1)) {
        struct emq_entry *entry = emq_table_at(table, table->index[slot] - 1);
        if (entry->hash == hash && has_name(entry, name)) return entry;
    }
    return NULL;
}

static void index_item(struct emq_table *table, uint32_t pos) {
    const struct emq_entry *entry = emq_table_at(table, pos);
    uint32_t slot = entry->hash & (table->slots - 1);
    while (table->index[slot] != 0) slot = (slot + 1) & (table->slots - 1);
    table->index[slot] = pos + 1;
}

/* Size the index for `count` items. Small tables do not get one. */
static bool grow_index(struct emq_table *table, uint32_t count, emq_alloc_fn alloc, void (*release)(void *)) {
    uint32_t slots = table->slots ? table->slots : EMQ_TABLE_INLINE * 4;
    if (count <= EMQ_TABLE_INLINE || count * 2 <= table->slots) return true;
    while (count * 2 > slots) slots *= 2;
    uint32_t *index = alloc(slots * sizeof *index);
    if (index == NULL) return false;
    for (uint32_t i = 0; table->index == NULL && i < table->count; i++) {
        struct emq_entry *entry = emq_table_at(table, i);
        entry->hash = hash_of(entry->name);
    }
    if (table->index != NULL) release(table->index);
    table->index = memset(index, 0, slots * sizeof *index);
    table->slots = slots;
    for (uint32_t i = 0; i < table->count; i++) index_item(table, i);
    return true;
}

bool emq_table_reserve(struct emq_table *table, uint32_t extra, emq_alloc_fn alloc, void (*release)(void *)) {
    if (extra == 0 || table->count + extra <= EMQ_TABLE_INLINE) return true;
    for (uint32_t last = chunk_of(table->count + extra - 1); table->chunks <= last; table->chunks++) {
        if (table->chunks == EMQ_TABLE_MAX_CHUNKS) return false;
        char *chunk = alloc(((size_t)EMQ_TABLE_INLINE << table->chunks) * table->item_size);
        if (chunk == NULL) return false;
        table->chunk[table->chunks] = chunk;
    }
    return grow_index(table, table->count + extra, alloc, release);
}

void *emq_table_add(struct emq_table *table, struct emq_span name, emq_alloc_fn alloc, void (*release)(void *)) {
    if (!emq_table_reserve(table, 1, alloc, release)) return NULL;
    struct emq_entry *entry = emq_table_at(table, table->count);
    entry->name = name;
    table->lengths |= length_bit(name);
    if (table->index != NULL) {
        entry->hash = hash_of(name);
        index_item(table, table->count);
    }
    table->count++;
    return entry;
}
