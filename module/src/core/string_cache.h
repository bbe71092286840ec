/* Caches timestamps and key names across commands.
 *
 * Consecutive commands usually address the same queue within the same millisecond. A command holds its own reference
 * to each string it uses, so entries can be evicted at any time. */
#ifndef EMQ_CORE_STRING_CACHE_H
#define EMQ_CORE_STRING_CACHE_H

#include "core/types.h"

RedisModuleString *emq_timestamp_string(struct emq_cmd *cmd, long long ms);
RedisModuleString *emq_queue_key_name(struct emq_cmd *cmd, enum emq_key_id key_id, const char *suffix);

#endif
