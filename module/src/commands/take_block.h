/* EMQ.TAKE ... BLOCK: waits on the server until a job is available. */
#ifndef EMQ_COMMANDS_TAKE_BLOCK_H
#define EMQ_COMMANDS_TAKE_BLOCK_H

#include <stdbool.h>

#include "commands/take_plan.h"
#include "core/server_api.h"

/* Run a take with BLOCK: reply immediately if possible, otherwise block the client. */
void take_or_block(struct take *take);

/* Register the echomq.blocking setting if the server supports module settings. Returns false on failure. */
bool emq_register_blocking_config(RedisModuleCtx *ctx);

#endif
