/* Aids for checking quorum_log.pml, which includes this file. They are no part of the protocol.
 *
 * Without -DTRACE, the search is reduced and reports its witnesses. With it, the states are not reduced, so a
 * counterexample is a real run, and `spin -t` can print it.
 */

/* If neighbouring stores have the same copy of a key and the same views of it, only the first one answers. The other
 * answer would lead to the same state with the two stores renamed (see reduction 3). */
#define is_twin(k, s)  (s > 0 && s < 3 - LOSS && copy[3 * (k) + s] == copy[3 * (k) + s - (s > 0)])

#ifdef TRACE

#define witness(condition, text)  skip
#define reduce()                  skip

inline trace_answer() {         /* describes the answer of store s to process p about key k */
    at_once {
        if :: p > LEADERS -> printf("the reader: ") :: else -> printf("leader %d: ", p) fi;
        if
        :: k < SLOTS -> printf("slot %d of epoch %d", k % PER_EPOCH, epoch_of(k))
        :: k >= claim_of(1) -> printf("claim %d", k - claim_of(0))
        :: else -> printf("segment %d", k - SLOTS)
        fi;
        if
        :: object(k, s) == ABSENT -> printf(" is absent")
        :: object(k, s) != ABSENT && view_of(p, k, s) == ABSENT -> printf(" times out")
        :: view_of(p, k, s) == SEAL -> printf(" is sealed")
        :: view_of(p, k, s) > SEAL && k >= claim_of(1) -> printf(" is that of leader %d", object(k, s) - OF(0))
        :: else -> printf(" is present")
        fi;
        printf(" on store %d\n", s)
    }
}

#else

#define trace_answer()  skip

/* Prints the text when the search first reaches a state in which the condition holds. */
#define witness(condition, text) \
    if :: (condition) -> c_code { static int done; if (!done) { done = 1; puts("reached: " text); } } :: else fi

/* Three reductions let equivalent states count once. Each keeps every run of the protocol, and some add runs.
 *
 * 1. A process that has seen an entry forgets its other answers for that key, because its decision no longer depends on
 *    them. The reader remembers a seal as "absent", because it treats them alike.
 * 2. A copy is erased unless it completes a quorum or is in a process's view; in a trimmed slot it is always erased.
 *    Its create is still in `sent`, so it can arrive again before the next answer.
 * 3. The copies of each key are sorted, together with the views of them. Any store may give the next answer, and no
 *    process compares the stores of two keys, so the stores can be renamed for each key separately. The store that
 *    can be lost keeps its place.
 */
#define reduce()  c_code { reduce_state(); }

c_code {
    /* Field 0 of a copy is the object, and field p is the view of process p. */
    static int field(short c, int p) { return c >> 3 * p & 7; }
    static void set_field(short *c, int p, int x) { *c = (*c & ~(7 << 3 * p)) | x << 3 * p; }
    static void order(short *a, short *b) { if (*a < *b) { short spare = *a; *a = *b; *b = spare; } }

    static void reduce_views(short *c, int p) {
        int has_entry = field(c[0], p) > SEAL || field(c[1], p) > SEAL || field(c[2], p) > SEAL;
        for (int s = 0; s < 3; s++) {
            if (has_entry && field(c[s], p) <= SEAL) set_field(c + s, p, UNKNOWN);
            if (p > LEADERS && field(c[s], p) == SEAL) set_field(c + s, p, ABSENT);
        }
    }

    static int is_needed(short *c, int s) {
        int held = field(c[s], 0), equal = 0, present = 0, in_view = 0, seen_absent = 0;
        for (int p = 1; p < 5; p++) in_view |= field(c[s], p) == held;
        for (int other = 0; other < 3; other++) {
            equal += field(c[other], 0) == held;
            present += held > SEAL && field(c[other], 0) > SEAL;
            for (int p = 1; p < 5; p++) seen_absent |= field(c[other], p) == ABSENT;
        }
        /* A third copy stays while a process has seen an empty store. Otherwise that process could see a second one. */
        return in_view || equal == QUORUM || present == QUORUM || (seen_absent && (equal == 3 || present == 3));
    }

    static void reduce_state(void) {
        for (int k = 0; k < KEYS; k++) {
            short *c = now.copy + 3 * k;
            if (c[0] == ABSENT && c[1] == ABSENT && c[2] == ABSENT) continue;
            for (int p = 1; p < 5; p++) reduce_views(c, p);
            for (int s = 0; s < 3; s++) {
                if (field(c[s], 0) == ABSENT) continue;
                if (has(now.sent[k], DELETE) || !is_needed(c, s)) set_field(c + s, 0, ABSENT);
            }
            order(c, c + 1);
            if (!LOSS) { order(c + 1, c + 2); order(c, c + 1); }
        }
    }
}

#endif
