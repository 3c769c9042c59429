/* The default design of fence.cpp as a SPIN model: three masters, two attempts, and no clocks.
   -DCOND=0: the token is written back even to masters that no longer have the attempt's key. */
#ifndef COND
#define COND 1
#endif

byte own[3], c[3];  /* per master: the attempt that owns its key (0: none); its counter */
byte v[6], g[6];    /* per attempt and master: the reply; 1 if the reply was used for the token */
byte w[6];          /* per attempt and master: 1 if the token was written back */
byte t[2], m[2];    /* per attempt: its token; the token that the other had when this one began */
bool started[2], wb[2], got[2];

active proctype begin() {
  atomic {
    if :: c[0] = 0 :: c[0] = 1 :: c[0] = 2 fi;
    if :: c[1] = 0 :: c[1] = 1 :: c[1] = 2 fi;
    if :: c[2] = 0 :: c[2] = 1 :: c[2] = 2 fi;
    run attempt(0); run attempt(1); run master(0); run master(1); run master(2)
  }
}

#define SET(a) started[a] && v[a*3+n] == 0 && own[n] == 0 -> own[n] = a+1; c[n]++; v[a*3+n] = c[n]
#define WRITE(a) wb[a] && g[a*3+n] && !w[a*3+n] && (!COND || own[n] == a+1) -> w[a*3+n] = 1; \
  if :: c[n] < t[a] -> c[n] = t[a] :: else fi

proctype master(byte n) {
end:
  do
  :: atomic { own[n] != 0 -> own[n] = 0 }
  :: atomic { SET(0) }
  :: atomic { SET(1) }
  :: atomic { WRITE(0) }
  :: atomic { WRITE(1) }
  od
}

#define READ(n) if :: v[a*3+n] > 0 -> g[a*3+n] = 1 :: g[a*3+n] = 0 fi
#define MAX(n) if :: g[a*3+n] && v[a*3+n] > x -> x = v[a*3+n] :: else fi
#define EQUAL(n) (g[a*3+n] && v[a*3+n] == x)

proctype attempt(byte a) {
  byte x;
  atomic { if :: got[1-a] -> m[a] = t[1-a] :: else fi; started[a] = 1 }
  atomic {
    (v[a*3] > 0) + (v[a*3+1] > 0) + (v[a*3+2] > 0) >= 2 ->
    READ(0); READ(1); READ(2);
    if :: g[a*3] + g[a*3+1] + g[a*3+2] >= 2 :: else -> goto over fi;
    x = 0; MAX(0); MAX(1); MAX(2); t[a] = x;
    if :: EQUAL(0) + EQUAL(1) + EQUAL(2) >= 2 -> goto obtain :: wb[a] = 1 fi
  }
  atomic {
    w[a*3] + w[a*3+1] + w[a*3+2] >= 2 ->
obtain:
    got[a] = 1; assert(!(got[1-a] && t[1-a] == t[a])); assert(t[a] > m[a])
  }
over:
  skip
}
