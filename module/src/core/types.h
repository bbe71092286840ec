/* Types shared by all commands. */
#ifndef EMQ_CORE_TYPES_H
#define EMQ_CORE_TYPES_H

#include <stdbool.h>
#include <stdint.h>

#include "core/server_api.h"
#include "policy/lanes.h"
#include "util/span.h"
#include "util/table.h"

#define EMQ_MAX_CLAIM 1000      /* jobs per claim */
#define EMQ_LANES_PER_WRITE 100 /* lanes covered by one replicated command */

enum emq_key_type { EMQ_STRING = 1, EMQ_LIST, EMQ_HASH, EMQ_SET, EMQ_ZSET }; /* same values as REDISMODULE_KEYTYPE_* */

/* A key opened by the running command. */
struct emq_key {
    struct emq_entry entry;
    RedisModuleString *name;
    RedisModuleKey *handle; /* NULL if the key is missing and was opened read-only */
    enum emq_key_type type;
    bool owns_name, writable;
    bool wrong_type; /* the key must be neither read nor written */
};

/* The per-queue keys available through emq_queue_key. */
enum emq_key_id {
    EMQ_KEY_RING,
    EMQ_KEY_LANES,
    EMQ_KEY_GACTIVE,
    EMQ_KEY_GLIMIT,
    EMQ_KEY_PAUSED,
    EMQ_KEY_WAKE,
    EMQ_KEY_META,
    EMQ_KEY_FRESH_NEXT,
    EMQ_KEY_PENDING,
    EMQ_KEY_COMPLETED,
    EMQ_KEY_RETENTION,
    EMQ_KEY_GDEFAULTS,
    EMQ_KEY_GRATE,
    EMQ_KEY_GPAUSES,
    EMQ_KEY_EXPIRIES,
    EMQ_KEY_THROTTLED,
    EMQ_KEY_SCHEDULE,
    EMQ_KEY_SCHEDULES,
    EMQ_KEY_REPEAT,
    EMQ_KEY_WATCH,
    EMQ_KEY_BACKLOG, /* this and the rest are only for emq_decline_if_exists */
    EMQ_KEY_RESENT,
    EMQ_KEY_SHARE,
    EMQ_KEY_LUA_ONLY,
    EMQ_KEY_ID_COUNT
};

/* A lane loaded by the running command. */
struct emq_lane_ref {
    struct emq_entry entry; /* keyed by lane name */
    struct emq_lane state;
    RedisModuleString *group;
    struct emq_key *set;
    bool leaves_ring;     /* removal from the ring is pending */
    uint32_t sort_offset; /* scratch space for emq_add_to_lanes; otherwise 0 */
};

struct emq_cmd;

#define EMQ_MAX_KEYS 8
#define EMQ_MAX_ARGS 12

/* A declared key and its access flags. A NULL name ends a list of these. */
struct emq_key_spec {
    const char *name;
    uint64_t flags;
};

/* The description of one command. See the table in module.c. */
struct emq_spec {
    const char *command; /* EMQ.<NAME> */
    const char *name;    /* transition name */
    RedisModuleCmdFunc run;
    int (*body)(struct emq_cmd *cmd);
    const char *flags;
    struct emq_key_spec keys[EMQ_MAX_KEYS + 1];
    const char *args;                     /* for example "id payload [max_attempts]" */
    const char *keys_usage;               /* key list in a declined call, identical to the Lua script's */
    int min_args, max_args, args_per_job; /* max_args is 0 for batch commands */
    const char *summary;
    bool declares_all_keys; /* opens no other keys, so the server's ACL check is sufficient */
    int base_pos;           /* position of `base` in argv, or -1; set at load time */
};

#define EMQ_CACHED_ARGS 16
#ifndef EMQ_OWNED_INLINE
#define EMQ_OWNED_INLINE 64
#endif

/* The running command. It owns all keys, strings and lanes until emq_cmd_free. */
struct emq_cmd {
    RedisModuleCtx *ctx;
    const struct emq_spec *spec;
    RedisModuleString **argv; /* keys and arguments, without the command name */
    int argc;
    struct emq_span base; /* the key prefix, "emq:{queue}:" */
    long long now_ms;     /* 0 until emq_now is first called */
    struct emq_key *queue_keys[EMQ_KEY_ID_COUNT];
    /* Totals from which emq_flush_lanes derives the wake-ups. */
    long long flat_added, leases_ended;
    long long free_slots; /* below the queue concurrency limit, before this command; may be negative */
    bool has_queue_limit; /* free_slots is valid */
    bool out_of_memory;   /* an allocation failed: write nothing and reply with OOM */
    bool met_corruption;  /* a key has the wrong type or an invalid counter: write nothing and decline */
    bool writing;         /* emq_begin_writes has succeeded */
    enum { EMQ_LIMITS_UNKNOWN, EMQ_LIMITS_NONE, EMQ_LIMITS_FOUND } lane_limits;
    struct emq_table keys, lanes;
    RedisModuleString **owned;
    uint32_t owned_count, owned_capacity;
    struct emq_key inline_keys[EMQ_TABLE_INLINE];
    struct emq_lane_ref inline_lanes[EMQ_TABLE_INLINE];
    RedisModuleString *inline_owned[EMQ_OWNED_INLINE];
    struct emq_key placeholder_key;
    struct emq_lane_ref placeholder_lane;
    struct emq_span args[EMQ_CACHED_ARGS]; /* see emq_arg */
};

#endif
