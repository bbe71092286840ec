/* Opening and reading keys.
 *
 * Each key is opened once per command, for one type. Requesting it again as another type yields a wrong_type key, so
 * two handles never write to the same key. Keys that may be written are opened for writing immediately, which saves
 * a lookup. Opening does not invalidate WATCH; only actual writes do. */
#ifndef EMQ_STORAGE_KEYS_H
#define EMQ_STORAGE_KEYS_H

#include "core/text.h"
#include "core/types.h"

/* Make the command decline when it replies or begins to write. Opening a key of the wrong type calls this, and the key
 * then reads as empty, so commands need no checks of their own. After the first write, it is too late to decline. */
static inline void emq_note_corruption(struct emq_cmd *cmd) {
    if (!cmd->writing) cmd->met_corruption = true;
}

struct emq_key *emq_open(struct emq_cmd *cmd, RedisModuleString *name, enum emq_key_type type, bool for_write);

/* Open the key named by argument `pos`. */
struct emq_key *emq_open_arg(struct emq_cmd *cmd, int pos, enum emq_key_type type, bool for_write);

/* Open the key <base><infix><name><suffix>. */
struct emq_key *emq_open_derived(struct emq_cmd *cmd, const char *infix, struct emq_span name, const char *suffix,
                                 enum emq_key_type type, bool for_write);

/* Open the key <base><name>. */
static inline struct emq_key *emq_open_in_queue(struct emq_cmd *cmd, const char *name, enum emq_key_type type,
                                                bool for_write) {
    return emq_open_derived(cmd, name, EMQ_EMPTY_SPAN, "", type, for_write);
}

struct emq_key *emq_queue_key(struct emq_cmd *cmd, enum emq_key_id key_id);
bool emq_queue_key_exists(struct emq_cmd *cmd, enum emq_key_id key_id); /* cheaper than opening a missing key */
bool emq_is_absent(const struct emq_key *key);
long long emq_length(const struct emq_key *key); /* 0 if the key is missing or has the wrong type */
RedisModuleString *emq_hget(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *field);

/* Read several fields in one call. Missing fields are NULL. */
void emq_hget3(struct emq_cmd *cmd, struct emq_key *key, const enum emq_interned_id fields[3],
               RedisModuleString *values[3]);
void emq_hget4(struct emq_cmd *cmd, struct emq_key *key, const enum emq_interned_id fields[4],
               RedisModuleString *values[4]);

bool emq_zscore(struct emq_key *key, RedisModuleString *member, double *score);
bool emq_sismember(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *member);

/* Read an integer field, and return whether there is one. Otherwise `number` is 0. An invalid value is corruption. */
bool emq_load_counter(struct emq_cmd *cmd, struct emq_key *key, RedisModuleString *field, long long *number);

#endif
