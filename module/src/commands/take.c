/* EMQ.TAKE: lease jobs for a worker's free slots, rotating over the lanes and the flat set. */
#include "commands/take.h"

#include "commands/take_block.h"
#include "commands/take_plan.h"
#include "commands/take_write.h"

static void take_nonblocking(struct take *take) {
    enum take_status status = take_plan(take);
    if (status == TAKE_PAUSED) take_reply_paused(take);
    if (status != TAKE_PLANNED || !take_plan_parking(take)) return;
    take_write(take);
    take_reply(take);
}

int emq_take(struct emq_cmd *cmd) {
    struct take take;
    take_init(&take, cmd);
    if (!take_parse_args(&take)) return REDISMODULE_OK;
    if (take.block_ms > 0) {
        take_or_block(&take);
    } else {
        take_nonblocking(&take);
    }
    take_free(&take);
    return REDISMODULE_OK;
}
