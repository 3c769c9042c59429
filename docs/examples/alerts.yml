# Alerting rules for Prometheus. The manual's page "Monitoring" explains them.
groups:
  - name: redlock
    rules:
      - alert: LockLost  # two holders may have overlapped
        expr: sum by (client) (increase(redlock_lost_total[5m])) > 0
      - alert: LocksWithoutQuorum  # an outage
        expr: sum by (client) (increase(redlock_no_quorum_total[5m])) > 0
      - alert: LockServerDown  # no active client reaches it
        expr: >-
          max by (master) (redlock_master_up and on (instance, client) (
          rate(redlock_master_round_trip_seconds_count[1m]) > 0
          or rate(redlock_no_quorum_total[1m]) > 0
          or redlock_waiting > 0)) == 0
        for: 1m
      - alert: LockServerErrors  # it may be up, but full or read-only
        expr: >-
          sum by (master, outcome)
          (rate(redlock_master_errors_total{outcome!~"closed|suspect"}[5m])) > 0
        for: 10m
      - alert: LocksRenewedLate  # less than 2 of 10 seconds were left
        expr: >-
          histogram_quantile(0.01,
          sum by (client, le) (rate(redlock_margin_seconds_bucket[5m]))) < 2
        for: 5m
      - alert: LocksWaitedFor  # work under locks takes too long, or is stuck
        expr: sum by (client) (min_over_time(redlock_waiting[5m])) > 10
      - alert: LockHeldLong  # a client renews, and releases no lock held for over 2 seconds
        expr: >-
          rate(redlock_extended_total{client!="leader"}[2m]) > 0
          unless rate(redlock_held_seconds_count[2m])
          > ignoring (le) rate(redlock_held_seconds_bucket{le="2.048"}[2m])
        for: 30m
