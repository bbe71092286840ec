/* Allocation that may fail, and ownership of strings.
 *
 * After a failed allocation the command continues with placeholders, writes nothing and replies with OOM. Memory for
 * the write phase is reserved up front, so a command never fails halfway. Strings and values come from the server's
 * allocator, which aborts on failure as it does for built-in commands. */
#ifndef EMQ_CORE_MEMORY_H
#define EMQ_CORE_MEMORY_H

#include "core/types.h"

void *emq_try_alloc(size_t bytes);
void emq_set_out_of_memory(struct emq_cmd *cmd);

/* Record an allocation failure and return a stand-in that looks corrupt, so callers need no NULL checks. */
struct emq_key *emq_placeholder_key(struct emq_cmd *cmd, enum emq_key_type type);
struct emq_lane_ref *emq_placeholder_lane(struct emq_cmd *cmd);

/* Transfer a string (or NULL) to the command, which frees it when it ends. Always use the return value: it is a
 * placeholder if allocation fails. */
RedisModuleString *emq_own(struct emq_cmd *cmd, RedisModuleString *string);

/* Reserve capacity to own `strings` more strings, plus one per loaded lane. Sets cmd->out_of_memory on failure. */
void emq_reserve_for_writes(struct emq_cmd *cmd, size_t strings);

#endif
