/* The quorum log, as a model for Spin. tests/system/model/README.md has the bounds and what is left out.
 *
 * Leaders and a reader share three stores. One step is one answer of one store to one process, together with all that
 * the process decides before it waits again. A process may never get another step, which is a crash.
 * File names refer to src/threefold/storage/quorum. instruments.pml has aids that are no part of the protocol:
 * witness(), trace_answer(), reduce() and is_twin().
 *
 * The bounds are given with -D:
 *   LEADERS  the number of leaders, and of epochs (at most 3)
 *   BYTES    the length of the log. An entry and a segment each hold one byte.
 *   WINDOW   the number of unsettled slots that a leader may have
 *   CLAIMS   1: the leaders compete for the epochs. 0: leader n owns epoch n from the beginning.
 *   TRIM     1: the leaders write segments and trim slots
 *   READER   1: a reader starts at any moment
 *   LOSS     1: one store is lost at any moment
 *   BROKEN   0: the correct protocol. Otherwise one of these deliberately wrong variants:
 */

#define CLAIM_ON_ONE       1
#define START_ON_ONE       2
#define SEAL_ON_ONE        3
#define SLOT_0_NOT_SEALED  4
#define TAIL_DROPPED       5
#define ONE_COPY_STAYS     6
#define CONFIRM_ON_ONE     7
#define TIMEOUT_IS_ABSENT  8
#define TRIM_AFTER_ONE     9
#define NO_SEGMENT_CHECK   10

#define QUORUM                  2
#define quorum_unless(variant)  (BROKEN == variant -> 1 : QUORUM)

/* ---- Keys. The keys of slots are ordered by (epoch, slot), so a key is also a position in the log. ---- */

#define PER_EPOCH     (BYTES + 2)                        /* slot 0, the entries, and a slot for the last seal */
#define SLOTS         (LEADERS * PER_EPOCH)
#define SEGMENTS      (TRIM * (BYTES - 1))
#define KEYS          (SLOTS + SEGMENTS + LEADERS)
#define slot(e, n)    (((e) - 1) * PER_EPOCH + (n))
#define epoch_of(k)   ((k) / PER_EPOCH + 1)
#define segment(n)    (SLOTS + (n))                      /* segment n holds the byte at LSN n */
#define claim_of(e)   (SLOTS + SEGMENTS + (e) - 1)
#define has(set, n)   ((set) >> (n) & 1)
#define below(n)      ((1 << (n)) - 1)                   /* the set of all numbers below n */
#define at_once       skip; d_step                       /* Spin forbids a jump to the start of a d_step */

#if LEADERS > 3 || BYTES > 5 || SLOTS > 15
#error "the bounds do not fit into the model's sets"
#endif

/* ---- WAL is a set of pairs (epoch that received the byte, LSN). So no two epochs append the same bytes. ---- */

#define wal_byte(e, lsn)  (1 << (5 * ((e) - 1) + (lsn)))
#define any_byte(lsn)     (wal_byte(1, lsn) | wal_byte(2, lsn) | wal_byte(3, lsn))
#define lsns(w)           (((w) | (w) >> 5 | (w) >> 10) & 31)
#define length(w)         (has(lsns(w), 0) + has(lsns(w), 1) + has(lsns(w), 2) + has(lsns(w), 3) + has(lsns(w), 4))
#define gapless(w)        ((lsns(w) & (lsns(w) + 1)) == 0)
#define unambiguous(w)    (((w) & ((w) >> 5 | (w) >> 10)) == 0)        /* no LSN has two different bytes */
#define contains(w, v)    (((v) & ~(w)) == 0)

/* ---- Stores ---- */

#define UNKNOWN  0
#define ABSENT   1
#define SEAL     2
#define OF(n)    (2 + (n))    /* an entry of epoch n, a claim of leader n, or a segment that continues in epoch n */
#define DELETE   6

short copy[3 * KEYS] = ABSENT;  /* for each key and store: 3 bits for the object, and 3 for each process's view of it */
byte  sent[KEYS];               /* the creates and deletes that were ever sent for a key */
short wal[SLOTS + SEGMENTS];    /* the WAL in an entry or a segment */
short history[LEADERS + 1];     /* the history in an epoch's slot 0: a set of slots */
bool  lost;                     /* whether store 2 is lost; the stores are interchangeable, so one choice is enough */

#define view_of(p, k, s)      (copy[3 * (k) + (s)] >> 3 * (p) & 7)
#define set_view(p, k, s, x)  copy[3 * (k) + (s)] = copy[3 * (k) + (s)] & ~(7 << 3 * (p)) | (x) << 3 * (p)
#define object(k, s)          view_of(0, k, s)
#define set_object(k, s, x)   set_view(0, k, s, x)
#define stored(k)             ((object(k, 0) > SEAL) + (object(k, 1) > SEAL) + (object(k, 2) > SEAL))

/* What the running process knows about a key (slot_view.py). It decides by these counts alone. */
#define view(k, s)  view_of(_pid, k, s)
#define seen(k, x)  ((view(k, 0) == (x)) + (view(k, 1) == (x)) + (view(k, 2) == (x)))
#define copies(k)   ((view(k, 0) > SEAL) + (view(k, 1) > SEAL) + (view(k, 2) > SEAL))
#define vacant(k)   (seen(k, ABSENT) + seen(k, SEAL))

/* ---- The guarantees. No decision of the protocol reads these variables. ---- */

bool  durable = true, one_history = true, fenced = true;
short confirmed[4];             /* for each epoch: the WAL that its leader has reported as flushed */
short opened[4] = -1;           /* for each epoch: the log up to the end of its slot 0; all WAL until that is sent */
short agreed;                   /* all WAL that a process has found to be on two stores */
byte  owned;                    /* the epochs that a leader has won */

#ifdef ONLY                     /* a broken variant is checked for one guarantee */
#define require(guarantee, condition)  guarantee = (condition); assert(ONLY)
#else
#define require(guarantee, condition)  guarantee = (condition); assert(guarantee)
#endif

inline check_fenced() {         /* a lower epoch confirms nothing that a slot 0 lacks, neither earlier nor later */
    require(fenced, contains(opened[2], confirmed[1]) && contains(opened[3], confirmed[1] | confirmed[2]))
}

inline agree(w) {               /* all processes find the same byte for an LSN, and the same end of an epoch */
    agreed = agreed | w;
    require(one_history, unambiguous(agreed));
#if LEADERS == 3
    require(one_history, stored(slot(2, 0)) < QUORUM || stored(slot(3, 0)) < QUORUM
                         || history[2] == (history[3] & below(slot(2, 0))))
#endif
}

#include "instruments.pml"

/* ---- Requests (requests.py) ----
 *
 * A create or delete stays in `sent` for ever. It may take effect on any store, at any later time, repeatedly, or
 * never. Only an answer can reveal the effect, so the model applies it just before an answer. A create that fails is
 * read back, so its answer is the object in the store. A time-out leaves the view unchanged, and needs no step.
 */

int  asked[5];                  /* for each process: the keys for which it awaits an answer */
bool creating[5];               /* whether it sent creates: "absent" then only means "try again" */
chan answered = [0] of { byte };

inline ask(keys, creates) { asked[_pid] = keys; creating[_pid] = creates; reduce(); answered ? eval(_pid) }
inline forget(k) {
    at_once { set_view(_pid, k, 0, UNKNOWN); set_view(_pid, k, 1, UNKNOWN); set_view(_pid, k, 2, UNKNOWN) }
}

#define send(k, x)  sent[k] = sent[k] | 1 << (x)
#define read(k)     ask(1 << (k), false)
#define put(k)      ask(1 << (k), true)

#define may_answer(n)  !(lost && n == 2) && view_of(p, k, n) <= ABSENT && !is_twin(k, n) -> s = n
#define arrives(x)     object(k, s) == ABSENT && has(sent[k], x) -> set_object(k, s, x)

active proctype Stores() {
    byte p, k, s;
    do
    :: atomic { LOSS && !lost -> lost = true; printf("store 2 is lost\n") }
    :: atomic {                 /* store s answers process p about key k */
        if :: asked[1] -> p = 1 :: asked[2] -> p = 2 :: asked[3] -> p = 3 :: asked[4] -> p = 4 fi;
        do :: has(asked[p], k) -> break :: asked[p] >> (k + 1) -> k++ od;
        if :: may_answer(0) :: may_answer(1) :: may_answer(2) :: else -> goto done fi;
        if                      /* a delete was meant for an entry, but may hit a later seal */
        :: object(k, s) != ABSENT && has(sent[k], DELETE) -> set_object(k, s, ABSENT)
        :: true
        fi;
        if :: arrives(SEAL) :: arrives(OF(1)) :: arrives(OF(2)) :: arrives(OF(3)) :: true fi;
        if
        :: object(k, s) != ABSENT || !creating[p] -> set_view(p, k, s, object(k, s))
#if BROKEN == TIMEOUT_IS_ABSENT
        :: object(k, s) != ABSENT && !creating[p] -> set_view(p, k, s, ABSENT)
#endif
        :: else
        fi;
        trace_answer();
done:   asked[p] = 0; creating[p] = false; k = 0; s = 0;
        if                      /* the process continues at once; p is reset first, so that it is not in the state */
        :: p == 1 -> p = 0; answered ! 1 :: p == 2 -> p = 0; answered ! 2
        :: p == 3 -> p = 0; answered ! 3 :: p == 4 -> p = 0; answered ! 4
        fi
    }
    od
}

/* ---- The variables that a take-over and a reader share ---- */

#define WALK_VARIABLES \
    byte  k, i, probe;          /* the current slot; a loop counter; an LSN or segment to look for */ \
    byte  found;                /* the number of copies that the process has seen of the last object */ \
    byte  head;                 /* the newest epoch that has a slot 0 */ \
    bool  head_placed;          /* whether that slot 0 was seen on two stores */ \
    byte  newest, next;         /* the number of known segments, and the slot at which the newest one continues */ \
    byte  base;                 /* the number of segments before the slots that the walk has read */ \
    short log, spans, tail;     /* the result: all WAL, the slots on two stores, and the WAL after those slots */ \
    bool  listed, any_taken, in_tail, ended

/* ---- Deciding one slot ---- */

inline decide_by_reading(k) {   /* read_procedure.py: an entry on any store, or none on two */
    do
    :: copies(k) < QUORUM -> read(k)
    :: copies(k) > 0 || vacant(k) >= QUORUM -> break
    od;
    found = copies(k);
    forget(k)
}

/* takeover.py. The code reads first, and seals only if it finds no entry: that is a run in which the seals are lost.
 * The copies of an adopted entry are among the creates in `sent`. Copying may fail, so one copy ends the loop too. */
inline seal_or_adopt(k) {
    send(k, SEAL);
    do
    :: copies(k) < QUORUM -> put(k)
    :: copies(k) > 0 || seen(k, SEAL) >= quorum_unless(SEAL_ON_ONE) -> break
    od;
    found = copies(k);
    witness(found == 0 && has(sent[k], DELETE), "a take-over seals a trimmed slot");
    witness(found >= QUORUM && !contains(confirmed[epoch_of(k)], wal[k]), "a take-over adopts an unconfirmed entry");
    forget(k)
}

/* ---- Finding the newest segment (segments.py) ---- */

#define holds_lsn(k, lsn)  has(lsns(wal[k]), lsn)

inline read_segment(n) {        /* `next` becomes the slot that its header names: the one with the following byte */
    found = 0;
    if
    :: n < SEGMENTS ->
        do
        :: copies(segment(n)) == 0 -> read(segment(n))
        :: copies(segment(n)) > 0 || vacant(segment(n)) >= QUORUM -> break
        od;
        at_once {
            for (i : 0 .. SLOTS - 1) {
                if :: seen(segment(n), OF(epoch_of(i))) && holds_lsn(i, n + 1) -> found = 1; next = i :: else fi
            };
            i = 0
        };
        forget(segment(n))
    :: else
    fi
}

inline find_newest_segment() {  /* starts at the known segment, else at the LSN `probe`, else at a listed one */
#if TRIM
    probe = (newest > 0 -> newest : probe);
    do
    :: read_segment(probe);
        if
        :: found -> probe++; newest = probe
        :: !found && newest == 0 && !listed -> listed = true; select (probe : 0 .. SEGMENTS)    /* may be outdated */
        :: else -> break
        fi
    od;
    probe = 0; listed = false
#else
    skip
#endif
}

/* ---- The walk from the newest segment to the end of the log (log_walk.py), given slot 0 of epoch `head` ---- */

inline wal_in(slots, w) {       /* w becomes the WAL in a set of slots */
    at_once { w = 0; for (i : 0 .. SLOTS - 1) { if :: has(slots, i) -> w = w | wal[i] :: else fi }; i = 0 }
}

inline take(placed) {           /* after the first entry that is not on two stores, all entries belong to the tail */
    log = log | wal[k];
    any_taken = true;
    witness(has(sent[k], DELETE), "a walk finds an entry in a trimmed slot");
#if BROKEN != ONE_COPY_STAYS
    in_tail = in_tail || !(placed);
#endif
    if :: in_tail -> tail = tail | wal[k] :: else -> spans = spans | 1 << k fi
}

inline walk(sealing) {          /* a take-over seals the slot at which it ends; a reader does not */
    head_placed = found >= QUORUM; found = 0;
    wal_in(history[head], log); probe = length(log); log = 0;   /* the LSN at which slot 0 starts */
    do
    :: find_newest_segment();
        /* The end counts only if no segment has appeared that continues beyond the last entry. */
        if :: ended && (newest == 0 || next < k) -> break :: else fi;
        if :: epoch_of(next) > head -> goto stop :: else fi;    /* superseded by a newer epoch */
        at_once {
            base = newest; log = 0; tail = 0; in_tail = false; any_taken = false; ended = false;
            spans = history[head] | (below(next) & ~below(slot(head, 0)));
            for (k : 1 .. base) {       /* a recovery reads the earlier segments by key, from any two stores */
                require(durable, k == base || stored(segment(k - 1)) >= QUORUM);
                log = log | wal[segment(k - 1)]
            };
            k = next
        };
        do
        :: k < slot(head, 0) && !has(history[head], k) -> k++
        :: k < slot(head, 0) && has(history[head], k) ->        /* a slot that the history promises */
            decide_by_reading(k);
            if :: found -> take(true); k++ :: else -> break fi
        :: k == slot(head, 0) -> take(head_placed); k++
        :: k > slot(head, 0) ->                                 /* the slot that the segment names must exist */
            if :: sealing -> seal_or_adopt(k) :: else -> decide_by_reading(k) fi;
            if :: found -> take(found >= QUORUM); k++ :: else -> ended = k > next; break fi
        od;
        /* A slot that must exist may be missing only if there is a newer segment, after which the walk starts again. */
        require(durable, ended || (base < SEGMENTS && stored(segment(base)) >= QUORUM));
#if BROKEN == NO_SEGMENT_CHECK
        if :: ended -> break :: else fi;
#endif
        witness(ended && has(sent[k], DELETE), "a walk ends at a trimmed slot");
        witness(!ended, "a walk misses a slot that must exist");
        if :: !any_taken -> wal_in(history[head], log) :: else fi;
        probe = length(log)
    od;
    require(one_history, gapless(log) && unambiguous(log));
    agree(log & ~tail);
    head_placed = false; in_tail = false; any_taken = false; ended = false; newest = 0; next = 0; probe = 0; found = 0
}

inline clear_walk() {           /* a process that has stopped keeps no state, so that such states count once */
    for (k : 0 .. KEYS - 1) { forget(k) };
    i = 0; k = 0; found = 0; head = 0; base = 0; newest = 0; next = 0; probe = 0; log = 0; tail = 0; spans = 0;
    head_placed = false; in_tail = false; any_taken = false; ended = false
}

/* ---- A leader (leader_change.py) ---- */

inline claim() {                /* claim.py: two copies of its claim win; after any two claims, it may try the next */
#if CLAIMS
    epoch = 1;
    do
    :: send(claim_of(epoch), OF(_pid)); put(claim_of(epoch));
        if
        :: seen(claim_of(epoch), OF(_pid)) >= quorum_unless(CLAIM_ON_ONE) -> forget(claim_of(epoch)); break
        :: else ->
            if
            :: copies(claim_of(epoch)) >= QUORUM && epoch < LEADERS ->
                witness(seen(claim_of(epoch), OF(_pid)), "a leader loses a contested claim");
                forget(claim_of(epoch)); epoch++
            :: true
            fi
        fi
    od;
#else
    epoch = _pid;
#endif
    require(one_history, !has(owned, epoch));
    owned = owned | 1 << epoch
}

inline take_over() {            /* takeover.py: seals absent slot 0s downwards, and walks from the first one it finds */
    head = epoch - 1;
    do
    :: head == 0 -> break
    :: else ->
#if BROKEN == SLOT_0_NOT_SEALED
        decide_by_reading(slot(head, 0));
#else
        seal_or_adopt(slot(head, 0));
#endif
        witness(!found && has(sent[slot(head, 0)], OF(head)), "a take-over seals a slot 0 that is on its way");
        if
        :: !found -> head--
        :: else ->
            /* The code seals slots ahead of a busy leader. Here, each slot may get a seal from now on. */
            at_once { for (k : slot(head, 1) .. slot(head, BYTES + 1)) { send(k, SEAL) }; k = 0 };
            walk(true);
            head = 0
        fi
    od
}

inline start() {                /* start.py: slot 0 has the history and the tail, and must be on two stores */
#if BROKEN == TAIL_DROPPED
    tail = 0;
#endif
    k = slot(epoch, 0);
    history[epoch] = spans; wal[k] = tail;
    wal_in(spans, log);
    log = log | tail; opened[epoch] = log; tail = 0;
    send(k, OF(epoch));
    check_fenced();
    do
    :: seen(k, SEAL) -> goto stop
    :: !seen(k, SEAL) && copies(k) >= quorum_unless(START_ON_ONE) -> break
    :: else -> put(k)
    od;
    forget(k);
    witness(wal[k] & (confirmed[1] | confirmed[2]), "a confirmed entry moves into the new slot 0");
    do                          /* leader_change.py: the newest segment must be on two stores before the next one */
    :: base > 0 && copies(segment(base - 1)) < QUORUM -> put(segment(base - 1))
    :: else -> break
    od;
    if :: base > 0 -> forget(segment(base - 1)) :: else fi
}

inline confirm() {              /* slot k and all before it are settled: PostgreSQL is told so */
    log = log | wal[k]; spans = spans | 1 << k; confirmed[epoch] = log;
    printf("leader %d confirms %d bytes in epoch %d\n", _pid, length(log), epoch);
    witness(wal[k] && epoch == LEADERS, "the last epoch confirms");
    witness(wal[k] && epoch < LEADERS && opened[LEADERS] != -1, "an old leader confirms after a take-over");
    check_fenced();
    agree(log)
}

inline trim() {                 /* trim.py: deletes the log's entries before slot `next`, except the slot 0s */
    at_once {
        for (i : 0 .. next - 1) { if :: has(spans, i) && i % PER_EPOCH > 0 -> send(i, DELETE) :: else fi };
        i = 0
    };
    printf("leader %d trims before slot %d of epoch %d\n", _pid, next % PER_EPOCH, epoch_of(next));
    witness(epoch > 1 && has(sent[slot(1, 1)], DELETE), "a new leader trims an earlier epoch")
}

/* appender.py. Slot k is the last settled one, `cut` slots after it are in flight, and so is segment `base` while
 * `next` is set. Sending at once loses no run, because each request may be late. */
#define in_flight  ((below(cut) << (k + 1)) | (next > 0) << segment(base))
inline append() {
    confirm();
    do
    :: if
        :: cut < WINDOW && length(log) + cut < BYTES ->
            wal[k + cut + 1] = wal_byte(epoch, length(log) + cut); cut++; send(k + cut, OF(epoch))
        :: cut > 0 && copies(k + 1) >= quorum_unless(CONFIRM_ON_ONE) -> k++; cut--; forget(k); confirm()
        :: TRIM && next == 0 && base + 1 < length(log) ->       /* builder.py: the byte after the segment is settled */
            do :: has(spans, next) && holds_lsn(next, base + 1) -> break :: else -> next++ od;
            wal[segment(base)] = wal[segment(base)] | log & any_byte(base);
            send(segment(base), OF(epoch_of(next)))
        :: next > 0 && copies(segment(base)) >= quorum_unless(TRIM_AFTER_ONE) ->
            forget(segment(base)); trim(); base++; next = 0
        :: else ->
            if :: in_flight -> ask(in_flight, true) :: else -> goto stop fi;
            /* A seal fences the leader. Another leader's segment counts, unless it continues in a higher epoch. */
            for (i : 1 .. cut) { if :: seen(k + i, SEAL) -> goto stop :: else fi };
            i = 0;
            if
            :: next > 0 && seen(segment(base), OF(epoch + 1)) + seen(segment(base), OF(epoch + 2)) > 0 -> goto stop
            :: else
            fi
        fi
    od
}

active [LEADERS] proctype Leader() {
    WALK_VARIABLES;
    byte epoch, cut;
    atomic {
        claim();
        take_over();
        start();
        append();
stop:   at_once { clear_walk(); epoch = 0; cut = 0 }; reduce()
    }
}

/* ---- A reader (read_procedure.py) ----
 *
 * The code discards a result if an epoch began meanwhile. The model checks such results too. Where the code reads
 * again, this reader stops: the second attempt is a reader that starts later.
 */

#if READER
active proctype Reader() {
    WALK_VARIABLES;
    short due;                  /* what was confirmed when the reader began */
    atomic {
        due = confirmed[1] | confirmed[2] | confirmed[3];
        printf("the reader begins\n");
        head = (CLAIMS -> 0 : LEADERS);
        do                      /* the highest claim on any store */
        :: head == LEADERS -> break
        :: else -> decide_by_reading(claim_of(head + 1)); if :: found -> head++; found = 0 :: else -> break fi
        od;
        do                      /* from there downwards, the first slot 0 on any store */
        :: head == 0 -> break
        :: else -> decide_by_reading(slot(head, 0)); if :: found -> walk(false); break :: else -> head-- fi
        od;
        printf("the reader returns %d bytes\n", length(log));
        require(durable, contains(log, due));
        witness(due && head > 1, "a reader returns the log after a take-over");
        witness(due && lost && base > 0 && has(sent[slot(1, 1)], DELETE), "a reader survives a trim and a loss");
stop:   at_once { clear_walk(); due = 0 }; reduce()
    }
}
#endif
