"""The chapters of `echomq tour`, a web tutorial that shows what each queue operation does to the server's keys.

Each chapter is an async generator that runs real operations on a temporary queue, and yields one `Step` for each page.
A step has a title, an explanation, an *exchange* (a command, its reply and the keys before and after it) and the
`Mark`s of the Lua lines to highlight. Ids, tokens and scores in the explanation come from the server's replies.
"""

from collections.abc import AsyncIterator
from typing import Final

from echomq._utils.errors import UnexpectedReplyError
from echomq._utils.text import pluralize
from echomq.dashboard.tour import marks
from echomq.dashboard.tour.listing import Mark
from echomq.dashboard.tour.scratch import Exchange, ScratchQueue
from echomq.dashboard.tour.share import COMPARE, SHARE
from echomq.dashboard.tour.steps import Chapter, NumberInput, Step, TextInput
from echomq.protocol import Claimed, Dead, Enqueued
from echomq.protocol.ack.calls import complete, retry
from echomq.protocol.claim.calls import claim, gclaim, take
from echomq.protocol.enqueue.calls import enqueue, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.queues.calls import is_paused, pause, resume

_LEASE_MS: Final = 30_000
_RETRY_DELAY_MS: Final = 250
_SHOWN_TURNS: Final = 5
_PAYLOAD: Final = b"welcome email"
_OTHER_PAYLOAD: Final = b"resize avatar"
_PENDING_AND_ACTIVE: Final = ("pending", "active")
_ALL_SETS: Final = ("pending", "active", "schedule", "dead")


async def _enqueue(queue: ScratchQueue, *, payload: str) -> AsyncIterator[Step]:
    job_id = queue.mint()
    exchange, row = await queue.run(enqueue, job_id, payload.encode()), f"job:{job_id}"
    yield Step(
        "One call, four moves",
        """Every change to a queue is a *transition*: one script that the server runs atomically. Its *handle* is the
        Python function that builds the command, and its *body* is the Lua. The handle decodes the reply into a
        *verdict*.

        This call added a job to an empty queue. No client can see a script half done, and neither can this tour. The
        next four steps therefore show this same call again, one move at a time.""",
        exchange,
        [
            Mark("enqueue.lua", "local reply, fields", "Moves 1 and 2: the kind check and the duplicate check."),
            Mark("enqueue.lua", "'ZADD', pending_key", "Moves 3 and 4: the row and the pending entry.", "create_job("),
        ],
    )
    yield Step(
        "Move 1: the kind check",
        f"""The producer minted the id `{job_id}` itself. The first three letters say what kind of thing it names, and
        the rest encodes the time, a node id and a counter.

        The script accepts only ids that start with `JOB`. This one does, so it continues. Nothing has been written
        yet.""",
        exchange,
        [marks.KIND_CHECK, marks.CHECK_RESULT],
    )
    yield Step(
        "Move 2: the duplicate check",
        """Is there already a job with this id? The script looks at the id's *row*, the hash that stores a job. It did
        not exist before this call, so the id is free.

        Both checks come before the first write. A script that fails is not rolled back, so it has to be sure before
        it starts.""",
        exchange,
        [Mark("lib/create_job.lua", "'HLEN', job_key", "No fields means no row."), marks.DUPLICATE_CHECK],
        focus=[row],
    )
    yield Step(
        "Move 3: the row",
        """A new row has three fields. `state` says where the job is, `attempts` counts how often it has been claimed,
        and `payload` holds bytes that the server never interprets. For a task, those are its name and arguments.

        Keep an eye on `attempts`. It has a second purpose, which the chapter on leases explains.""",
        exchange,
        [
            marks.CREATE_ROW,
            Mark("lib/create_job.lua", "'HSET', job_key", "The three fields, and any options."),
        ],
        focus=[row],
    )
    yield Step(
        "Move 4: the pending entry",
        """The id goes into the sorted set `pending`, where workers find it. The score is 0 only at the default
        priority. In general it is the negated priority, so a job with priority 5 has the score -5 and comes first.
        Equal scores sort by id, and ids start with their timestamp, which makes that order oldest first.

        The protocol lists this move last, but the script makes it just before the row: if `pending` cannot be written,
        no row is left behind. From outside, the two happen at the same instant.""",
        exchange,
        [
            marks.ADD_TO_PENDING,
            Mark("enqueue.lua", "if wake_length == 0", "Idle workers block on `wake`. This wakes one.", last="end"),
        ],
        focus=["pending"],
    )


async def _verdicts(queue: ScratchQueue, *, kind: str) -> AsyncIterator[Step]:
    job_id = queue.mint()
    yield Step(
        "Enqueued",
        """An enqueue has three verdicts, and this chapter produces each of them. The first is the usual one. The id
        passes both checks, the script writes the job and replies `1`, and the handle turns that into `Enqueued`.""",
        await queue.run(enqueue, job_id, _PAYLOAD),
        [marks.ADD_TO_PENDING, marks.CREATE_ROW, Mark("enqueue.lua", "return 1", "The reply.")],
    )
    yield Step(
        "Duplicate",
        """The same id again, with a different payload. The script replies `0` and changes nothing. The row keeps its
        first payload.

        `Duplicate` is a success. A producer that lost its connection cannot know whether its job arrived, so it sends
        the same id again. That is safe for as long as the job exists.""",
        await queue.run(enqueue, job_id, _OTHER_PAYLOAD),
        [marks.DUPLICATE_CHECK, marks.CHECK_RESULT],
        focus=[f"job:{job_id}"],
    )
    other_id = JobId.from_server((kind + queue.mint()[3:]).encode())
    exchange = await queue.run(enqueue, other_id, _OTHER_PAYLOAD)
    if isinstance(exchange.verdict, Enqueued):
        text = "You chose `JOB`, the only kind that is accepted. Run the chapter with other letters to see it fail."
        yield Step("The right kind after all", text, exchange, [marks.KIND_CHECK])
        return
    yield Step(
        "Wrong kind",
        f"""`{other_id}` is a well-formed id, but not the id of a job. Python would normally reject it before sending
        anything, so the tour skips that check, as a client in another language might.

        The server stops it at the kind check with the error `EMQKIND`. This one is a bug in the caller, so the handle
        raises an exception. Again, no key changes.""",
        exchange,
        [marks.KIND_CHECK, marks.CHECK_RESULT],
        focus=["pending"],
    )


async def _claim(queue: ScratchQueue, *, lease_ms: int) -> AsyncIterator[Step]:
    await queue.run(enqueue, queue.mint(), _PAYLOAD)
    yield Step(
        "Two jobs are waiting",
        """Two sorted sets say what a queue is doing. `pending` holds the jobs that are ready to run, and `active` holds
        those that a worker has. After two enqueues, both jobs are pending, oldest first.""",
        await queue.run(enqueue, queue.mint(), _OTHER_PAYLOAD),
        [marks.ADD_TO_PENDING],
        sets=_PENDING_AND_ACTIVE,
    )
    exchange = await queue.run(claim, lease_ms=lease_ms)
    job = _claimed(exchange)
    yield Step(
        "Claim the oldest",
        f"""A *claim* moves the oldest id from `pending` to `active` and returns the job. It is one transition, so two
        workers cannot both get it, and the job is always in one of the two sets.

        The score in `active` is no longer 0. It is `{_score(exchange, "active", job.job_id)}`: the server's time plus
        {lease_ms:,} ms. That deadline is the *lease*. The job belongs to this worker until then, and a live worker
        keeps extending it.

        The base protocol takes the id with `ZPOPMIN` and looks at its row afterwards. Scripts are not rolled back, so
        a corrupt row would stop that script with the id in neither set, and the job would be lost. Ours reads with
        `ZRANGE`, checks, and only then removes with `ZREM`. For a healthy job, the result is the same.""",
        exchange,
        marks.CLAIM,
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Complete it",
        f"""The worker has finished, and says so with the job's id and the token from its claim, `{job.token}`. The id
        leaves `active` and the row is deleted. So is the set, because the server keeps no empty ones.

        Until this moment the job stayed on the server. If the worker had crashed, nothing would have been lost.""",
        await queue.run(complete, job.job_id, job.token),
        [
            Mark("complete.lua", "if not end_lease(", "End the lease: remove the id from `active`."),
            Mark("lib/complete_job.lua", "'DEL', job_key", "Delete the row."),
        ],
        sets=_PENDING_AND_ACTIVE,
    )


async def _paused(queue: ScratchQueue) -> AsyncIterator[Step]:
    await queue.run(enqueue, queue.mint(), _PAYLOAD)
    yield Step(
        "Pause the queue",
        """Pausing moves no jobs. It sets one field in the hash `meta`, so it costs the same with one waiting job or a
        million. Producers can still enqueue, and running jobs still finish.""",
        await queue.run(pause),
        [Mark("pause.lua", "'HSET', meta_key", "That is all a pause is.")],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "The pause check",
        """The `claim` script never reads that field. A client has to ask first, and this is the call that
        `jobs.consumer.claim()` starts with. The queue is paused, so the method returns `Paused` without sending the
        claim. The job stays in `pending`.""",
        await queue.run(is_paused),
        [Mark("is_paused.lua", "'HGET', meta_key", "Any value means paused.")],
        focus=["meta", "pending"],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Claim as a worker does",
        """Asking first leaves a gap: the queue could be paused between the two calls. Workers therefore claim with
        `take`, which checks inside the script. A job is waiting, but the verdict is `Paused` and no key changes.""",
        await queue.run(take, lease_ms=_LEASE_MS, size=1),
        [Mark("take.lua", "'HMGET', meta_key, 'paused'", "The check and the claim are one atomic step.", last="end")],
        focus=["meta", "pending"],
        sets=_PENDING_AND_ACTIVE,
    )
    await queue.run(resume)
    yield Step(
        "Resume and claim",
        """`resume` has deleted the field. The same `take` passes the check and leases the job. The rest of its reply
        tells the worker whether more jobs are ready, and how long it may sleep if not.""",
        await queue.run(take, lease_ms=_LEASE_MS, size=1),
        [
            Mark("take.lua", "'HMGET', meta_key, 'paused'", "The field is gone, so the script continues."),
            marks.WRITE_LEASE,
        ],
        sets=_PENDING_AND_ACTIVE,
    )


async def _ghosts(queue: ScratchQueue) -> AsyncIterator[Step]:
    ghost_id = queue.mint()
    await queue.run(enqueue, ghost_id, _PAYLOAD)
    yield Step(
        "Make a ghost",
        """A *ghost* is an id in a set whose row is missing. Transitions never leave one, but a stray command or a
        server that evicts keys can. Here the tour deletes a row by hand, and its id stays in `pending`.""",
        await queue.delete(queue.keys.job(ghost_id)),
        focus=["pending"],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Claim the ghost",
        """A careless script would increment `attempts` on the missing row. That would create a row, and hand the worker
        a job with no payload.

        This one reads the row first. It finds nothing, drops the id and writes nothing else. No other job is waiting,
        so the verdict is `Empty`.""",
        await queue.run(claim, lease_ms=_LEASE_MS),
        [
            marks.READ_ROW,
            marks.CONSUME_ID,
            marks.NOTHING_TO_CLAIM,
        ],
        sets=_PENDING_AND_ACTIVE,
    )
    ghost_id = queue.mint()
    await queue.run(enqueue, ghost_id, _PAYLOAD)
    await queue.run(enqueue, queue.mint(), _OTHER_PAYLOAD)
    await queue.delete(queue.keys.job(ghost_id))
    yield Step(
        "A ghost in front of a job",
        """This time a real job waits behind the ghost. Replying `Empty` would send the worker to sleep while there is
        work, so the script keeps reading. One call drops the ghost and leases the job.

        The search stops after 1,000 ids. The server runs one script at a time, so every loop has a limit.""",
        await queue.run(claim, lease_ms=_LEASE_MS),
        [Mark("claim.lua", "while from < 1000", "Continue until a job is found."), marks.READ_ROW, marks.CONSUME_ID],
        sets=_PENDING_AND_ACTIVE,
    )


async def _leases(queue: ScratchQueue, *, lease_ms: int) -> AsyncIterator[Step]:
    await queue.run(enqueue, queue.mint(), _PAYLOAD)
    exchange = await queue.run(claim, lease_ms=lease_ms)
    first = _claimed(exchange)
    row = f"job:{first.job_id}"
    yield Step(
        "Worker A claims the job",
        f"""Worker A takes a lease of {lease_ms:,} ms. The claim raises `attempts` to {first.token} and returns that
        number as A's *fencing token*. A has to present it with every write.

        Then A stalls. Perhaps its machine is suspended, or its network is down.""",
        exchange,
        [marks.NEXT_TOKEN, marks.DEADLINE, marks.WRITE_LEASE],
        sets=_PENDING_AND_ACTIVE,
    )
    deadline_ms = _score(exchange, "active", first.job_id)
    yield Step(
        "The lease expires",
        f"""The tour waited until the server's clock had passed `{deadline_ms}`, and nothing happened. A lease has no
        timer. It is only a score, and that score is now in the past.

        The server cannot tell whether A is dead or slow, and it does not need to.""",
        await queue.wait_until(deadline_ms),
        focus=["active"],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Reap it",
        """Every worker calls `reap` from time to time. Because `active` is sorted by deadline, the expired leases are
        the ones at its start, and one range query finds them.

        The job returns to `pending`. Its `attempts` field does not change.""",
        await queue.run(reap),
        marks.REAP,
        sets=_PENDING_AND_ACTIVE,
    )
    exchange = await queue.run(claim, lease_ms=_LEASE_MS)
    second = _claimed(exchange)
    yield Step(
        "Worker B claims it",
        f"""This is an ordinary claim. It raises `attempts` to {second.token}, and that is B's token. Two workers now
        believe that they hold the job: A with token {first.token}, and B with token {second.token}.""",
        exchange,
        [marks.NEXT_TOKEN, marks.DEADLINE, marks.WRITE_LEASE],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Worker A is rejected",
        f"""A wakes up, finishes its work and tries to complete the job with token {first.token}. The row says
        {second.token}. The script replies `EMQSTALE` and changes nothing, so A cannot delete the job while B is running
        it.

        Fencing protects the queue, not the outside world. Both workers may have sent the email, which is why tasks
        should be idempotent.""",
        await queue.run(complete, first.job_id, first.token),
        [marks.FENCE, Mark("lib/stale_error.lua", "redis.error_reply", "The handle decodes this as `Stale`.")],
        focus=[row],
        sets=_PENDING_AND_ACTIVE,
    )
    yield Step(
        "Worker B completes it",
        f"""The same call with token {second.token} passes the fence. The job was claimed twice and completed once.""",
        await queue.run(complete, second.job_id, second.token),
        [marks.FENCE, marks.DELETE_JOB],
        sets=_PENDING_AND_ACTIVE,
    )


async def _retries(queue: ScratchQueue, *, max_attempts: int) -> AsyncIterator[Step]:
    await queue.run(enqueue, queue.mint(), _PAYLOAD)
    while True:
        job = _claimed(await queue.run(claim, lease_ms=_LEASE_MS))
        exchange = await queue.run(
            retry, job.job_id, job.token, delay_ms=_RETRY_DELAY_MS, max_attempts=max_attempts, error="SMTP timeout"
        )
        if isinstance(exchange.verdict, Dead):
            break
        due_ms = _score(exchange, "schedule", job.job_id)
        yield Step(
            f"Attempt {job.token} fails",
            f"""The task raised an exception, so the worker calls `retry` with the error and a delay. The worker
            computes the backoff. The server decides whether there is another attempt.

            This was attempt {job.token} of {max_attempts}, so there is. The job moves to `schedule`, and its score
            `{due_ms}` is the time when it is due.""",
            exchange,
            [
                marks.ATTEMPTS_LEFT,
                Mark("retry.lua", "defer_job(", "Schedule the job for its next attempt."),
            ],
            sets=_ALL_SETS,
        )
        await queue.wait_until(due_ms)
        yield Step(
            f"Promote it for attempt {job.token + 1}",
            """A due time has no timer either. Workers call `promote`, which moves the jobs that are due to `pending`.
            The job keeps its id, so it sorts ahead of younger jobs.""",
            await queue.run(promote),
            [
                Mark("promote.lua", "'ZRANGE', schedule_key", "Every due time up to now."),
                Mark("promote.lua", "'ZREM', schedule_key", "Move the ids.", last="make_many_ready("),
            ],
            sets=_ALL_SETS,
        )
    yield Step(
        "The last attempt fails",
        f"""The worker calls `retry` as it does after any failure. But this was attempt {job.token} of {max_attempts},
        so the script moves the job to `dead`.

        The row stays, with its payload and last error. You can inspect it, fix the cause and run it again with
        `echomq job retry`.""",
        exchange,
        [
            marks.ATTEMPTS_LEFT,
            Mark("retry.lua", "dead_letter(", "Dead-letter the job and count it."),
        ],
        sets=_ALL_SETS,
    )


async def _native(queue: ScratchQueue) -> AsyncIterator[Step]:
    job_id = queue.mint()
    await queue.run(enqueue, job_id, _PAYLOAD)
    script = await queue.run(claim, lease_ms=_LEASE_MS)
    yield Step(
        "Claim with the script",
        """The protocol defines what a transition does to the keys, not the code that does it. The tour has used Lua so
        far, which works on every server. `EVALSHA` names the script by its SHA-1 and says how many keys follow.

        Here is a claim once more, for comparison. Like this script, the native claim checks before it pops: it reads
        the first id, makes sure that its row exists and is a hash, and only then removes the id from `pending`. A
        claim that fails has changed nothing.""",
        script,
        marks.CLAIM,
        sets=_PENDING_AND_ACTIVE,
    )
    await queue.clear()
    await queue.run(enqueue, job_id, _PAYLOAD)
    exchange = await queue.run_native(claim, lease_ms=_LEASE_MS)
    if exchange.is_native:
        text = """The tour emptied the queue, enqueued the same job and called the same handle. This time the connector
        was allowed to use echomq's native module, so it sent `EMQ.CLAIM`, a command written in C that takes less
        server CPU. No Lua ran.

        The reply is the same, and the deadline differs only because this claim ran a moment later. The module also
        notes the time in `claimed_at`, a field that no transition depends on. It uses ordinary keys, so it can be
        loaded or removed at any time."""
        yield Step("Claim with EMQ.CLAIM", text, exchange, marks.CLAIM, compare_with=script)
    else:
        text = """This step calls the same handle and lets the connector use `EMQ.CLAIM`, a command of echomq's native
        module. But this connection cannot use the module, so there is no native reply to show. Most managed servers
        do not allow modules.

        The connector sent the script instead, as it does for your application. To see the comparison, run
        `echomq tour` without a server URL. The embedded server loads the module if your installation includes it."""
        yield Step("EMQ.CLAIM is not available", text, exchange, marks.CLAIM, sets=_PENDING_AND_ACTIVE)


async def _lanes(queue: ScratchQueue, **backlogs: int) -> AsyncIterator[Step]:
    lanes = list(backlogs)
    join_ring = Mark("genqueue.lua", "'RPUSH', base .. 'ring'", "A lane that now has work joins at the tail.")
    add_to_lane = Mark("genqueue.lua", "'ZADD', set_key", "Like `enqueue`, but into the lane.", "create_job(")
    jobs = [(lane, f"{lane} {number}".encode()) for lane in lanes for number in range(1, backlogs[lane] + 1)]
    yield Step(
        "A lane joins the ring",
        f"""With one `pending` set, a tenant that enqueues a million jobs makes everyone else wait. A *lane* is a
        separate set for one tenant. The *ring* is a list of the lanes that have work, each exactly once.

        This is the first job of `{lanes[0]}`, so its lane joins the ring. On the wire a lane is called a group, hence
        the `g` in `genqueue`.""",
        await queue.run(genqueue, queue.mint(), jobs[0][1], lane=jobs[0][0]),
        [add_to_lane, join_ring],
        lanes=lanes,
    )
    enqueued = [await queue.run(genqueue, queue.mint(), payload, lane=lane) for lane, payload in jobs[1:]]
    yield Step(
        "Three lanes",
        f"""`{lanes[0]}` enqueued {pluralize(backlogs[lanes[0]], "job")} before the others had any. In one set, it would
        be served first until it had none left. On the ring, each lane has one place, however long its backlog is.""",
        enqueued[-1],
        [add_to_lane, join_ring],
        focus=["ring"],
        lanes=lanes,
    )
    turn = 0
    while isinstance((exchange := await queue.run(gclaim, lease_ms=_LEASE_MS)).verdict, Claimed):
        turn += 1
        if turn <= _SHOWN_TURNS:
            yield _turn(turn, exchange, lanes)
    yield Step(
        "The ring is empty",
        """Every job has been claimed, and every lane has left the ring. The claimed jobs show how they took turns. An
        idle lane costs a claim nothing, so this works for 100,000 tenants as it does for three.

        That is how the protocol's own claims work. But equal turns are not equal time: a lane whose jobs run ten times
        as long gets ten times as much of the workers. The next chapter shows what echomq's workers do instead.""",
        exchange,
        [Mark("gclaim.lua", "return jobs[1] or {}", "No lane had a job.")],
        lanes=lanes,
    )


def _turn(number: int, exchange: Exchange[object], lanes: list[str]) -> Step:
    lane = _claimed(exchange).lane
    left = exchange.after.get(f"g:{lane}:pending")
    text = f"`{lane}` is at the head of the ring, so `gclaim` leases its oldest job. "
    if left is None:
        text += "That was its last one, so the lane leaves the ring. Its next enqueue will bring it back."
    elif len(exchange.after["ring"].entries) > 1:
        text += f"With {pluralize(len(left.entries), 'job')} left, it goes to the tail and waits for the other lanes."
    else:
        text += "No other lane has work, so it is next again. Fairness never leaves a worker idle."
    lines = [
        Mark("gclaim.lua", "= claim_turn(", "One turn, of one job.", last="end"),
        Mark("lib/claim_turn.lua", "= serve_oldest(", "Serve the lane at the head."),
        Mark("lib/claim_turn.lua", "lane.on_ring = is_serviceable", "It stays only if it has more work."),
        Mark("lib/claim_turn.lua", "'LPOP', ring.key", "Off the head, and onto the tail if it stays.", "'RPUSH'"),
    ]
    return Step(f"Turn {number}: {lane}", text, exchange, lines, focus=["ring"], lanes=lanes)


def _claimed(exchange: Exchange[object]) -> Claimed:
    if not isinstance(exchange.verdict, Claimed):
        raise UnexpectedReplyError("claim on the scratch queue", exchange.reply)
    return exchange.verdict


def _score(exchange: Exchange[object], key: str, job_id: JobId) -> int:
    return int(dict(exchange.after[key].entries)[str(job_id)])


CHAPTERS: Final = (
    Chapter(
        "enqueue",
        "Enqueue",
        "Follow one job through the four moves that put it on a queue.",
        _enqueue,
        [TextInput("payload", "Payload", _PAYLOAD.decode(), ".{1,80}", "1 to 80 characters")],
    ),
    Chapter(
        "verdicts",
        "Three verdicts",
        "Enqueued, duplicate or wrong kind, and why sending a job twice is safe.",
        _verdicts,
        [TextInput("kind", "Kind of the last id", "USR", "[A-Z]{3}", "three capital letters")],
    ),
    Chapter(
        "claim",
        "Claim",
        "A job moves from pending to active, and its score becomes a deadline.",
        _claim,
        [NumberInput("lease_ms", "Lease in ms", _LEASE_MS, 1, 3_600_000)],
    ),
    Chapter("pause", "A paused queue", "One field stops the claims. See who checks it, and when.", _paused),
    Chapter("ghosts", "Ghosts", "Delete a job's row by hand, and claim the id that is left.", _ghosts),
    Chapter(
        "leases",
        "Leases and fencing",
        "A worker stalls, another takes over, and the first one comes back.",
        _leases,
        [NumberInput("lease_ms", "Worker A's lease in ms", 300, 1, 3000)],
    ),
    Chapter(
        "retries",
        "Retries",
        "A failed job waits, runs again and runs out of attempts.",
        _retries,
        [NumberInput("max_attempts", "Maximum attempts", 2, 1, 4)],
    ),
    Chapter("native", "Lua and C", "The same claim as a script and as the native command EMQ.CLAIM.", _native),
    Chapter(
        "lanes",
        "The ring of lanes",
        "Three tenants take turns, whatever the size of their backlogs.",
        _lanes,
        [
            NumberInput(lane, f"Jobs for {lane}", jobs, 1, 6)
            for lane, jobs in {"acme": 4, "globex": 2, "initech": 2}.items()
        ],
    ),
    SHARE,
    COMPARE,
)
"""The chapters in reading order."""
