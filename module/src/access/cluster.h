/* Detects slot migration in a cluster.
 *
 * During a migration, an undeclared key on the other node looks missing, so its job would be dropped as a ghost. The
 * module API does not expose slot state, but the server rejects commands on missing keys of a migrating slot: one
 * such key on the source, two or more on the target. The check therefore probes two keys that never exist. */
#ifndef EMQ_ACCESS_CLUSTER_H
#define EMQ_ACCESS_CLUSTER_H

#include "core/types.h"

/* Whether the server runs in cluster mode. Set once at load time. */
extern bool emq_in_cluster;

/* Reply with TRYAGAIN and return false if the queue's slot is migrating or not served by this node. */
bool emq_check_slot_stable(struct emq_cmd *cmd);

#endif
