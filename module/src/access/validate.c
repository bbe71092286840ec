/* Validates a call before any key is opened: arity, argument sizes, queue, permissions and cluster slot. See
 * validate.h. */
#include "access/validate.h"

#include <stdio.h>
#include <string.h>

#include "access/acl.h"
#include "access/cluster.h"
#include "core/context.h"
#include "core/reply.h"
#include "core/string_cache.h"

/* Names and ids are copied into every key derived from them, so their size is limited. */
#define MAX_NAME_BYTES (64 * 1024)

int emq_key_count(const struct emq_spec *spec) {
    int count = 0;
    while (spec->keys[count].name != NULL) count++;
    return count;
}

static bool has_valid_arity(const struct emq_cmd *cmd) {
    const struct emq_spec *spec = cmd->spec;
    int args = cmd->argc - emq_key_count(spec);
    if (args < spec->min_args) return false;
    return spec->max_args > 0 ? args <= spec->max_args
                              : (args - spec->min_args) % (spec->args_per_job > 0 ? spec->args_per_job : 1) == 0;
}

/* The script may have gained an argument. If not, it reports the error. */
static void decline_arguments(struct emq_cmd *cmd) {
    char text[320];
    const struct emq_spec *spec = cmd->spec;
    snprintf(text, sizeof text, "EMQDECLINE %s takes the keys %s and the arguments %s", spec->name,
             spec->keys_usage, spec->args);
    emq_reply_error_text(cmd, text);
}

/* Return whether argument `pos` is user data, which has no size limit. Positions in a batch are mapped to the first
 * job, so the cost does not grow with the batch size. */
static bool is_data_arg(const struct emq_spec *spec, int pos) {
    static const char *const data_args[] = {"payload", "records", "result}"};
    int first = emq_key_count(spec) + spec->min_args;
    if (spec->args_per_job > 0 && pos > first) pos = first + (pos - first) % spec->args_per_job;
    const char *word = spec->args;
    for (int current = emq_key_count(spec); *word != '\0'; current++) {
        size_t len = strcspn(word, " ");
        if (current == pos) {
            for (size_t i = 0; i < sizeof data_args / sizeof *data_args; i++) {
                if (strlen(data_args[i]) == len && memcmp(data_args[i], word, len) == 0) return true;
            }
            return false;
        }
        word += len + strspn(word + len, " ");
    }
    return false;
}

static bool has_valid_lengths(const struct emq_cmd *cmd) {
    int keys = emq_key_count(cmd->spec);
    for (int i = 0; i < cmd->argc; i++) {
        if (emq_arg(cmd, i).len > MAX_NAME_BYTES && (i < keys || !is_data_arg(cmd->spec, i))) return false;
    }
    return true;
}

/* Return the key's "emq:{name}:" prefix, or an empty span. An empty hash tag is rejected: in a cluster, each key
 * would hash to a different slot but be stored under the command's. */
static struct emq_span base_of(struct emq_span key) {
    enum { PREFIX_LEN = 5 };
    struct emq_span base = {key.ptr, 0};
    if (key.len <= PREFIX_LEN || memcmp(key.ptr, "emq:{", PREFIX_LEN) != 0 || key.ptr[PREFIX_LEN] == '}') return base;
    for (size_t current = PREFIX_LEN + 1; current + 1 < key.len; current++) {
        if (key.ptr[current] == '}' && key.ptr[current + 1] == ':') {
            base.len = current + 2;
            break;
        }
    }
    return base;
}

static bool starts_with(struct emq_span key, struct emq_span base) {
    return key.len >= base.len && memcmp(key.ptr, base.ptr, base.len) == 0;
}

static bool is_base(struct emq_span text, struct emq_span base) {
    return text.len == base.len && starts_with(text, base);
}

static void reply_key_error(struct emq_cmd *cmd, struct emq_span key, const char *problem) {
    char text[320];
    snprintf(text, sizeof text, "ERR the key %.*s %s", (int)(key.len < 160 ? key.len : 160), key.ptr, problem);
    emq_reply_error_text(cmd, text);
}

static bool check_single_queue(struct emq_cmd *cmd) {
    const struct emq_spec *spec = cmd->spec;
    struct emq_span base = base_of(emq_arg(cmd, 0));
    if (base.len == 0) {
        reply_key_error(cmd, emq_arg(cmd, 0), "must start with emq:{queue}:");
        return false;
    }
    for (int i = 1, keys = emq_key_count(spec); i < keys; i++) {
        if (starts_with(emq_arg(cmd, i), base)) continue;
        reply_key_error(cmd, emq_arg(cmd, i), "must belong to the same queue as the first key");
        return false;
    }
    if (spec->base_pos >= 0 && !is_base(emq_arg(cmd, spec->base_pos), base)) {
        emq_reply_error_text(cmd, "ERR base must be the emq:{queue}: prefix of the keys");
        return false;
    }
    cmd->base = base;
    return true;
}

int emq_find_base(const struct emq_spec *spec) {
    for (int pos = 0; spec->keys[pos].name != NULL; pos++) {
        if (strcmp(spec->keys[pos].name, "base") == 0) return pos;
    }
    return -1;
}

bool emq_decline_if_exists(struct emq_cmd *cmd, enum emq_key_id key_id, const char *suffix) {
    RedisModuleString *name = emq_queue_key_name(cmd, key_id, suffix);
    if (emq_reply_if_aborted(cmd)) return true;
    if (!RedisModule_KeyExists(cmd->ctx, name)) return false;
    char reason[64];
    snprintf(reason, sizeof reason, "the queue has the key %s", suffix);
    emq_decline(cmd, reason);
    return true;
}

bool emq_validate_call(struct emq_cmd *cmd) {
    if (!has_valid_arity(cmd)) {
        decline_arguments(cmd);
    } else if (!has_valid_lengths(cmd)) {
        emq_reply_error_text(cmd, "ERR keys, ids and numbers must not be longer than 64 KiB");
    } else {
        return check_single_queue(cmd) && (cmd->spec->declares_all_keys || emq_check_queue_access(cmd)) &&
               (!emq_in_cluster || emq_check_slot_stable(cmd)) &&
               !emq_decline_if_exists(cmd, EMQ_KEY_LUA_ONLY, "lua_only");
    }
    return false;
}
