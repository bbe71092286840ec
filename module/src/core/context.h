/* The life cycle of a running command, and its arguments, clock and temporary strings. */
#ifndef EMQ_CORE_CONTEXT_H
#define EMQ_CORE_CONTEXT_H

#include "core/text.h"
#include "core/types.h"

/* Return a key name or argument. The first few are cached because they are read repeatedly. */
static inline struct emq_span emq_arg(const struct emq_cmd *cmd, int pos) {
    return pos < EMQ_CACHED_ARGS ? cmd->args[pos] : emq_span_of(cmd->argv[pos]);
}

void emq_cmd_init(struct emq_cmd *cmd, RedisModuleCtx *ctx, const struct emq_spec *spec, RedisModuleString **argv,
                  int argc);
void emq_cmd_free(struct emq_cmd *cmd);

/* Server time in Unix milliseconds. Constant during a command, like TIME in a script. */
long long emq_now(struct emq_cmd *cmd);

/* Format an integer. The result may be shared, so never store it as the value of a string key. */
RedisModuleString *emq_int_string(struct emq_cmd *cmd, long long number);
RedisModuleString *emq_join(struct emq_cmd *cmd, const struct emq_span *parts, size_t count, const char *separator,
                            size_t separator_len);

#endif
