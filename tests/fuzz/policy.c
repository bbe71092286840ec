/* Fuzzes the util and policy layers without a server. tests/module/policy runs it under the sanitizers.
 *
 * It checks invariants that hold for any input: numbers have one canonical form, counts stay in range, interleaving
 * respects its capacity and serves each job once, and a table finds what was added. */
#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "policy/interleave.h"
#include "policy/lanes.h"
#include "policy/parking.h"
#include "util/parse.h"
#include "util/table.h"

static unsigned long long seed;

static long long random_below(long long max) {
    seed = seed * 6364136223846793005ULL + 1442695040888963407ULL;
    return (long long)((seed >> 33) % (unsigned long long)max);
}

/* ---- Parsing ----------------------------------------------------------------------------------------------------- */

static void fuzz_parsing(void) {
    static const char bytes[] = "0123456789+-. ex\0\n\xff";
    char text[24], formatted[24];
    size_t len = (size_t)random_below(22);
    for (size_t i = 0; i < len; i++) text[i] = bytes[random_below(random_below(2) ? 10 : (long long)sizeof bytes)];
    char *exact = malloc(len + !len); /* exact size, so the sanitizer catches overreads */
    assert(exact != NULL);
    memcpy(exact, text, len);
    long long number = 77;
    if (emq_parse_counter(exact, len, &number)) {
        assert((size_t)snprintf(formatted, sizeof formatted, "%lld", number) == len &&
               memcmp(formatted, exact, len) == 0);
    } else {
        assert(number == 77);
    }
    number = 77;
    if (emq_parse_int(exact, len, 1, EMQ_MAX_INT, &number)) {
        assert(number >= 1 && number <= EMQ_MAX_INT);
        assert((size_t)snprintf(formatted, sizeof formatted, "%lld", number) == len &&
               memcmp(formatted, exact, len) == 0);
    } else {
        assert(number == 77);
    }
    struct emq_span input = {exact, len}, me = {"me", 2};
    emq_plan_parking(random_below(2) ? 5e3 : 1.0 / 0.0, 1000, 1 + random_below(3600000), me, input);
    assert(emq_wakeups_to_forward(input, random_below(1000), random_below(100000)) >= 0);
    free(exact);
}

/* ---- Lanes ------------------------------------------------------------------------------------------------------- */

static long long edge_value(void) {
    static const long long input[] = {0, 1, 2, -1, 1000, 999999999999999, -99999999999999};
    return input[random_below(7)];
}

static void fuzz_lane(void) {
    struct emq_lane lane = {.depth = random_below(5), .in_flight = edge_value(), .limit = edge_value()};
    lane.limited = random_below(2), lane.paused = random_below(2);
    lane.initial_servable = emq_servable_count(&lane);
    lane.on_ring = lane.initial_servable > 0;
    assert(emq_servable_count(&lane) >= 0 && emq_servable_count(&lane) <= lane.depth);
    assert(emq_is_serviceable(&lane) == (emq_servable_count(&lane) > 0));
    emq_decrement_in_flight(&lane);
    struct emq_lane_update update = emq_plan_lane_update(&lane);
    assert(update.wakeups >= 0);
    long long existing = random_below(80), entered = random_below(2000), wakeups = random_below(100000);
    struct emq_wake_plan plan = emq_plan_wakeups(existing, entered, wakeups);
    assert(plan.ones >= 0 && plan.rest >= 0 && plan.ones + (plan.rest > 0) <= EMQ_MAX_QUEUED_WAKEUPS);
    assert(plan.rest <= EMQ_MAX_WAKEUPS);
    assert(plan.trim == (existing + plan.ones + (plan.rest > 0) > EMQ_MAX_QUEUED_WAKEUPS && plan.ones + plan.rest > 0));
}

/* ---- Interleaving ------------------------------------------------------------------------------------------------ */

#define MAX_JOBS 40

struct fake_lane {
    struct emq_interleaver interleaver;
    enum emq_head head[MAX_JOBS];
    bool removed[MAX_JOBS];
    long long slot[2];
};

static long long served;

static enum emq_head classify_job(void *context, long long pos, int slot) {
    struct fake_lane *lane = context;
    assert(pos >= 0 && pos < lane->interleaver.size && (slot == 0 || slot == 1));
    lane->slot[slot] = pos;
    return lane->head[pos % MAX_JOBS];
}

static bool is_fresh(void *context, long long pos) {
    struct fake_lane *lane = context;
    assert(pos >= 0 && pos < lane->interleaver.size);
    return lane->head[pos % MAX_JOBS] != EMQ_HEAD_RETRY;
}

static void remove_job(void *context, int slot, bool is_served) {
    struct fake_lane *lane = context;
    assert(!lane->removed[lane->slot[slot]]);
    lane->removed[lane->slot[slot]] = true;
    served += is_served;
}

/* Lanes of odd size have a new priority every seven jobs. */
static long long priority_end(void *context, int slot) {
    struct fake_lane *lane = context;
    long long size = lane->interleaver.size, end = (lane->slot[slot] / 7 + 1) * 7;
    return size % 2 == 1 && end < size ? end : size;
}

static const struct emq_lane_reader READER = {classify_job, is_fresh, remove_job, priority_end};

static void fuzz_interleaving(void) {
    struct fake_lane lane = {0};
    for (int i = 0; i < MAX_JOBS; i++) lane.head[i] = (enum emq_head)random_below(3);
    emq_interleaver_init(&lane.interleaver, &READER, &lane, random_below(MAX_JOBS), random_below(2));
    long long capacity = 1 + random_below(MAX_JOBS), reads_left = capacity + random_below(MAX_JOBS);
    served = 0;
    long long reported = emq_interleaver_serve(&lane.interleaver, capacity, &reads_left);
    assert(served == reported && served <= capacity && reads_left >= 0 && lane.interleaver.waiting >= 0);
}

/* ---- Table ------------------------------------------------------------------------------------------------------- */

static long blocks;

static void *counting_alloc(size_t bytes) {
    void *block = malloc(bytes);
    assert(block != NULL && bytes > 0);
    blocks++;
    memset(block, 0xA5, bytes); /* expose code that relies on zeroed memory */
    return block;
}

static void counting_free(void *block) {
    blocks--;
    free(block);
}

struct item {
    struct emq_entry entry;
    int number;
};

static void fuzz_table(void) {
    static char names[6000][8];
    struct item first[EMQ_TABLE_INLINE], *items[6000];
    struct emq_table table;
    int count = (int)(random_below(10) ? random_below(60) : random_below(6000));
    emq_table_init(&table, sizeof(struct item), first);
    for (int i = 0; i < count; i++) {
        int len = snprintf(names[i], sizeof names[i], "%x", (unsigned)i);
        struct emq_span name = {names[i], (size_t)len};
        assert(emq_table_find(&table, name) == NULL);
        items[i] = emq_table_add(&table, name, counting_alloc, counting_free);
        items[i]->number = i;
    }
    for (int i = 0; i < count; i++) {
        assert(items[i]->number == i && emq_table_at(&table, (uint32_t)i) == (void *)items[i]);
        struct emq_entry *found = emq_table_find(&table, items[i]->entry.name);
        assert(found == (void *)items[i]);
    }
    for (int i = 0; i < count; i += 7) {
        struct emq_entry *second = emq_table_add(&table, items[i]->entry.name, counting_alloc, counting_free);
        assert(second != (void *)items[i] && emq_table_find(&table, second->name) == (void *)items[i]);
    }
    emq_table_free(&table, counting_free);
    assert(blocks == 0);
}

int main(int argc, char **argv) {
    seed = argc > 1 ? strtoull(argv[1], NULL, 10) : 1;
    long rounds = argc > 2 ? strtol(argv[2], NULL, 10) : 2000;
    for (long i = 0; i < rounds; i++) {
        for (int k = 0; k < 20; k++) fuzz_parsing(), fuzz_lane();
        fuzz_interleaving();
        if (i % 20 == 0) fuzz_table();
    }
    printf("%ld rounds\n", rounds);
    return 0;
}
