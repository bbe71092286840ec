/* EMQ.RETRY: schedule another attempt of a failed job, or dead-letter it if none is left. */
#ifndef EMQ_COMMANDS_RETRY_H
#define EMQ_COMMANDS_RETRY_H

#include "core/types.h"

int emq_retry(struct emq_cmd *cmd);

#endif
