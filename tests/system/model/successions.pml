/* The chain of successions, as a model for Spin. tests/system/model/README.md has the bounds and what is left out.
 *
 * Server 0 is production. Servers 1 and 2 are recovered from its log, or with CLONE server 2 is a clone of server 0.
 * There is no election: each server may claim an epoch at any moment. The log is reduced to the guarantees that
 * quorum_log.pml checks. The records are on three stores. File names refer to src/threefold/engine.
 *
 * The bounds are given with -D:
 *   SERVERS  2 or 3
 *   EPOCHS   the number of attempts to lead, at most 3. Each is a process, and may stop for ever at any step.
 *   CLONE    1: server 2 has the id of server 0
 *   BROKEN   0: the correct protocol. Otherwise one of these deliberately wrong variants:
 */

#define NO_CONTINUATION         1
#define RECORD_ON_ONE           2
#define LAST_RECORD_NOT_COPIED  3
#define RECORD_AFTER_HIGHER     4
#define CHAIN_BEFORE_FENCE      5
#define GUARD_READS_ONE         6
#define FILES_BY_ID             7

#define NONE         255
#define id_of(v)     (CLONE && (v) == 2 -> 0 : (v))
#define copy(n, s)   copies[3 * (n) + (s)]
#define holders(n, e)  ((copy(n, 0) == e) + (copy(n, 1) == e) + (copy(n, 2) == e))

#define witness(condition, text) \
    if :: (condition) -> c_code { static int done; if (!done) { done = 1; puts("reached: " text); } } :: else fi

bool one_production = true, asked = true, guard_stops = true, own_files = true;

#ifdef ONLY                     /* a broken variant is checked for one guarantee */
#define require(guarantee, condition)  guarantee = (condition); assert(ONLY)
#else
#define require(guarantee, condition)  guarantee = (condition); assert(guarantee)
#endif

/* ---- The log. Epoch 0 is that of server 0. An epoch confirms a commit as soon as it begins. ---- */

byte claimed, fenced_by, begun;
byte owner[EPOCHS + 1];
bool announced[EPOCHS + 1];     /* the purpose in the claim */

/* ---- The chain. An epoch writes one record at most, so its number stands for that record. Places begin with 0. ---- */

byte copies[3 * (EPOCHS + 1)];
byte place[EPOCHS + 1] = NONE;  /* to which the record was sent. A store may create it at any later time. */
bool replaces[EPOCHS + 1];      /* otherwise it is a continuation */
bool by_choice[EPOCHS + 1];

byte chosen = NONE;             /* the server with the mark of the choice */
byte chosen_after;              /* the last replacement at that time; the next one ends the choice */
byte in_force;                  /* for the checks: the last replacement that has reached two stores */

/* production/standing.py, for server v and a chain whose last replacement is r. A clone lacks the mark of a choice. */
#define is_production(v, r)  (by_choice[r] -> v == owner[r] : id_of(v) == id_of(owner[r]))
#define is_candidate(v, r, log)  (id_of(v) != 0 && r == 0 && log == 0)
#define is_chosen(v, r)      (v == chosen && r == chosen_after)

/* production/stored_chain.py: what stores a and b show in place n. If their copies differ, the third one decides. */
#define shown(n, a, b) \
    (copy(n, a) == 0 -> copy(n, b) : (copy(n, b) != 0 && copy(n, b) == copy(n, 3 - a - b) -> copy(n, b) : copy(n, a)))

/* Reads the chain from two stores, in one step. */
inline read_chain(a, b) {
    length = 0; last = 0; replacement = 0;
    do
    :: shown(length, a, b) != 0 ->
        last = shown(length, a, b);
        replacement = (replaces[last] -> last : replacement);
        length++
    :: else -> break
    od;
    skip
}

inline read_any_two() {
    if
    :: d_step { read_chain(0, 1) }
    :: d_step { read_chain(1, 2) }
    :: d_step { read_chain(2, 0) }
    fi
}

/* protect/leader/production_gate.py. An attempt that gives up stays blocked at the condition that has failed. */
active [EPOCHS] proctype Attempt() {
    byte v, log, length, last, replacement, k;
    bool adds;
#define epoch (_pid + 1)

    atomic {                    /* The first judgement may be outdated, so any server may claim, with any purpose. */
        claimed == epoch - 1;
        claimed++;
        if :: v = 0 :: v = 1 :: SERVERS > 2 -> v = 2 fi;
        owner[epoch] = v;
        if :: announced[epoch] = true :: skip fi;
#if BROKEN == CHAIN_BEFORE_FENCE
        read_any_two();
#endif
        printf("leader %d claims for server %d\n", epoch, v)
    }
    d_step {
        fenced_by < epoch;
        fenced_by = epoch;
        log = begun;
        printf("leader %d fences\n", epoch)
    }
    atomic {
#if BROKEN != CHAIN_BEFORE_FENCE
        read_any_two();
#endif
        printf("leader %d reads %d records\n", epoch, length);
        by_choice[epoch] = is_chosen(v, replacement);
        replaces[epoch] = by_choice[epoch] || !is_production(v, replacement);
        !replaces[epoch] || (announced[epoch] && (by_choice[epoch] || is_candidate(v, replacement, log)));
        last < epoch || BROKEN == RECORD_AFTER_HIGHER;
        adds = replaces[epoch];
        for (k : (last > log -> last : log) + 1 .. epoch - 1) {        /* unfinished_epochs */
            adds = adds || (announced[k] && BROKEN != NO_CONTINUATION)
        }
    }
    atomic {                    /* _settle_last_record, and the first request of the put */
        length == 0 || !(adds || last > log) || holders(length - 1, last) >= 2 || BROKEN == LAST_RECORD_NOT_COPIED;
        place[epoch] = (adds -> length : NONE);
        log = 0; last = 0; replacement = 0; k = 0
    }
    d_step {                    /* slot 0 */
        fenced_by == epoch && (!adds || holders(length, epoch) >= (BROKEN == RECORD_ON_ONE -> 1 : 2));
        begun = epoch;
        printf("leader %d confirms for server %d\n", epoch, v);
        require(one_production, is_production(v, in_force));
        witness(replaces[epoch] && !by_choice[epoch], "a recovered server confirms without a person");
        witness(by_choice[epoch] && chosen_after != 0 && v == 0, "a person goes back to the replaced server");
        witness(adds && !replaces[epoch] && holders(length, epoch - 1) == 1, "a continuation beats a late record")
    }
}

inline create(e, s) {
    d_step {
        e <= EPOCHS && place[e] != NONE && copy(place[e], s) == 0;
        copy(place[e], s) = e;
        printf("store %d: record %d is that of epoch %d\n", s, place[e] + 1, e);
        if
        :: replaces[e] && holders(place[e], e) == 2 ->
            require(asked, by_choice[e] || begun == 0);
            require(one_production, begun < e || is_production(owner[begun], e));
            in_force = e
        :: else
        fi
    }
}

#define on_any_store(e)  :: create(e, 0) :: create(e, 1) :: create(e, 2)

active proctype Stores() {
    do on_any_store(1) on_any_store(2) on_any_store(3) od
}

/* A person chooses one server, at any moment or never. */
active proctype Person() {
    atomic {
        if :: chosen = 0 :: chosen = 1 :: SERVERS > 2 -> chosen = 2 fi;
        chosen_after = in_force;
        printf("the person chooses server %d\n", chosen)
    }
}

/* The guard and the files agent of server 0. They change nothing that the others read, so each look is one step. */
active proctype Standbys() {
    byte length, last, replacement;
    do
    :: atomic {                 /* guard/knowledge.py */
#if BROKEN == GUARD_READS_ONE
        replacement = (replaces[copy(0, 0)] -> copy(0, 0) : 0);
#else
        read_any_two();
#endif
        require(guard_stops, !is_production(0, replacement) || is_production(0, in_force) || chosen == 0);
        length = 0; last = 0; replacement = 0
    }
    :: d_step {                 /* storing/primary_link.py: the beacon of the open epoch names this very server */
        fenced_by == begun && (BROKEN == FILES_BY_ID -> id_of(owner[begun]) : owner[begun]) == 0;
        require(own_files, is_production(0, in_force))
    }
    od
}
