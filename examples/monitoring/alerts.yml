# Alert rules for rayqueue. Each description states what to do. Adapt the thresholds for latency and lag to your
# application.
groups:
  - name: rayqueue
    rules:
      - alert: RayqueueMetricsUnavailable
        expr: max by (job) (up{job=~"rayqueue.*"}) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus cannot scrape the console, so no other alert can fire."
          description: >-
            Run 'rayqueue status'. The console's node may be down, or the console may have moved to another URL.
            Prometheus shows status 401 for a wrong token.

      - alert: RayqueueNoActiveCoordinator
        expr: rayqueue_active_coordinator == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No coordinator is active, so failed leaders are not replaced."
          description: >-
            Existing leaders keep serving. Restore a majority of the coordinators. See
            docs/troubleshooting.md#the-coordinator-is-unavailable.

      - alert: RayqueuePartitionsOffline
        expr: rayqueue_offline_partitions > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions can be neither read nor written."
          description: >-
            Start a broker that was in sync. See docs/troubleshooting.md#a-partition-is-offline.

      - alert: RayqueuePartitionsBelowMinIsr
        expr: rayqueue_under_min_isr_partitions > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions reject writes with acks=all."
          description: >-
            Bring back the missing replicas. See docs/troubleshooting.md#partitions-are-under-replicated.

      - alert: RayqueueDiskRejectsWrites
        expr: rayqueue_disk_writable == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.process }} is full, fails or hangs."
          description: >-
            'rayqueue status' shows the directory and the error. Free space or repair the disk. The alert ends when a
            test write succeeds.

      - alert: RayqueueUncleanElection
        expr: rayqueue_unclean_partitions > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions may have lost acknowledged records."
          description: >-
            Find the partitions with 'rayqueue status', and produce their latest records again if you can. The alert
            ends with the partition's next election.

      - alert: RayqueueBrokerDown
        expr: rayqueue_broker_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Broker {{ $labels.broker }} is offline."
          description: >-
            Restart Ray on its node, or replace the node.

      - alert: RayqueueProcessDown
        expr: rayqueue_process_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The process {{ $labels.process }} is not running."
          description: >-
            Read its problem and find its log file with 'rayqueue status --verbose'.

      # The series are missing while the broker or the console restarts, so the rule looks back.
      - alert: RayqueueRepeatedRestarts
        expr: sum without (process) (max_over_time(rayqueue_process_recent_restarts[5m])) >= 3
        labels:
          severity: warning
        annotations:
          summary: "Ray has recently restarted servers {{ $value }} times. The cause is: {{ $labels.cause }}."
          description: >-
            See docs/troubleshooting.md#servers-keep-restarting.

      - alert: RayqueuePartitionsUnderReplicated
        expr: rayqueue_under_replicated_partitions > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have a replica that is out of sync."
          description: >-
            See docs/troubleshooting.md#partitions-are-under-replicated.

      - alert: RayqueueCorruptReplica
        expr: rayqueue_suspect_partitions > 0 or rayqueue_quarantined_replicas > 0
        labels:
          severity: warning
        annotations:
          summary: "A replica has found corrupt or missing data."
          description: >-
            The replica repairs itself if another copy exists. Check the broker's disk in any case. See
            docs/troubleshooting.md#a-replica-is-suspect. A kept quarantine keeps the alert firing until you remove it.

      - alert: RayqueueIsrUnstable
        expr: max by (job) (changes(rayqueue_isr_shrinks_total[15m])) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replicas keep falling out of sync."
          description: >-
            Look for an overloaded node, a slow disk or packet loss. See
            docs/troubleshooting.md#leaders-change-although-nothing-has-failed.

      - alert: RayqueueDiskAlmostFull
        expr: rayqueue_disk_free_bytes / rayqueue_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Broker {{ $labels.broker }} has {{ $value | humanizePercentage }} of its disk space left."
          description: >-
            Run the command that 'rayqueue status' advises for the largest topic, or add a broker and rebalance.

      - alert: RayqueueCompressionFailing
        expr: rayqueue_compression_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.process }} keeps failing to compress segments, so they take more disk space."
          description: >-
            See docs/troubleshooting.md#the-compression-of-segments-fails.

      - alert: RayqueueUploadsStalled
        expr: |
          max by (job, topic) (rayqueue_partition_upload_stall_seconds)
          > 2 * max by (job, topic) (rayqueue_topic_upload_interval_seconds) + 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A partition of {{ $labels.topic }} has waited {{ $value | humanizeDuration }} for an upload."
          description: >-
            The records stay on the brokers' disks. 'rayqueue status' shows the error of the object store. The brokers
            retry automatically.

      - alert: RayqueueBackupOverdue
        expr: rayqueue_backup_overdue == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The backup is overdue. 'rayqueue status' shows its age and the cause."
          description: >-
            rayqueue_backup_age_seconds is what a loss of all disks would cost now. 'rayqueue status' names the cause,
            such as an offline partition or an error of the store. The backup continues when you have removed it.

      - alert: RayqueueBackupRejectsWrites
        expr: rayqueue_backup_rejects_writes == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The cluster rejects all writes, because it waits for its backup or has been replaced."
          description: >-
            See docs/guides/backups.md#when-the-cluster-rejects-writes.

      - alert: RayqueueRequestsRejected
        expr: sum by (job, topic, error) (rate(rayqueue_rejected_requests_total[5m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Clients keep receiving {{ $labels.error }} for topic '{{ $labels.topic }}'."
          description: >-
            'rayqueue doctor' shows the client and the message. See docs/troubleshooting.md#rejected-requests.

      - alert: RayqueueProduceLatencyHigh
        expr: |
          histogram_quantile(0.99, sum by (job, process, le) (
            rate(rayqueue_request_duration_seconds_bucket{request="Produce"}[5m])
          )) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Produce requests to {{ $labels.process }} take up to {{ $value | humanizeDuration }}."
          description: >-
            Compare the fsync time and the event-loop delay of the brokers. With acks=all, the slowest in-sync replica
            determines the latency.

      - alert: RayqueueEventLoopSlow
        expr: histogram_quantile(0.99, rate(rayqueue_event_loop_delay_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The event loop of {{ $labels.process }} stalls for up to {{ $value | humanizeDuration }}."
          description: >-
            The process is overloaded or gets too little CPU time, and a longer stall causes a failover. Move other work
            off the node, rebalance the partitions, or add a broker.

      # The group of a source has a lag in its ledger until the next poll, even if no input waits.
      - alert: RayqueueConsumerGroupBehind
        expr: |
          rayqueue_consumergroup_lag_seconds > 300
          and on (job, consumergroup) kafka_consumergroup_members > 0
          unless on (job, consumergroup) (rayqueue_stage_waiting_files == 0 or rayqueue_stage_kafka_lag_records == 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.consumergroup }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}."
          description: >-
            See docs/troubleshooting.md#the-groups-lag-keeps-growing.

      - alert: RayqueueDeliveryProblem
        expr: rayqueue_delivery_problem == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The queue or share group {{ $labels.group }} has the problem {{ $labels.kind }}."
          description: >-
            Run 'rayqueue status'. See docs/troubleshooting.md#a-queue-has-a-problem.

      - alert: RayqueueQueueBehind
        expr: |
          rayqueue_queue_oldest_item_age_seconds > 900
          and on (job, queue) rayqueue_queue_waiting_items > rayqueue_queue_delayed_items
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The oldest item of queue {{ $labels.queue }} is {{ $value | humanizeDuration }} old."
          description: >-
            Run 'rayqueue queue describe'. If nothing is in flight, start the workers, or restart those whose tasks have
            exceeded the time limit. Otherwise add workers, or look for a task that hangs.

      - alert: RayqueueQueueHasDeadLetters
        expr: rayqueue_queue_dead_letters > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} has {{ $value }} dead letters."
          description: >-
            Read their errors, fix the cause, and send them again. To discard them, run 'rayqueue queue purge dlq.NAME'.

      - alert: RayqueueShareGroupBehind
        expr: |
          rayqueue_sharegroup_oldest_record_age_seconds > 900
          and on (job, sharegroup, topic) rayqueue_sharegroup_waiting_records > 0
          and on (job, sharegroup) rayqueue_sharegroup_members > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.sharegroup }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}."
          description: >-
            Run 'rayqueue group describe'. Add members, or look for a member that keeps renewing a lock.

      - alert: RayqueueShareGroupHasFailingRecords
        expr: rayqueue_sharegroup_failing_records{sharegroup!~"(resend|dlq)[.].*"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.sharegroup }} has {{ $value }} records of {{ $labels.topic }} that keep failing."
          description: >-
            Run 'rayqueue group describe'. See docs/guides/work-queues.md#records-that-keep-failing.

      - alert: RayqueueShareGroupGivesUpRecords
        expr: increase(rayqueue_sharegroup_dead_records_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.sharegroup }} has given up records of {{ $labels.topic }}."
          description: >-
            Run 'rayqueue group dead-letters'. Without a dead-letter topic, the group has skipped the record.

      - alert: RayqueueTransactionOpenTooLong
        expr: rayqueue_oldest_transaction_age_seconds > 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A transaction has been open for {{ $value | humanizeDuration }}, and delays the readers of its partitions."
          description: >-
            See docs/troubleshooting.md#a-transaction-blocks-a-partition. Raise the threshold if your atomic writes take
            longer.

      - alert: RayqueueTransactionHanging
        expr: rayqueue_hanging_transactions > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A transaction that no coordinator knows blocks its readers until you abort it."
          description: >-
            See docs/operations.md#abort-a-hanging-transaction.

      - alert: RayqueueStageFailed
        expr: rayqueue_stage_failed == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The stage of group {{ $labels.consumergroup }} has failed."
          description: "Run 'rayqueue stage describe {{ $labels.consumergroup }}' to see the reason and the traceback."

      - alert: RayqueueStageProblem
        expr: rayqueue_stage_problem{kind!="failed"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The stage of group {{ $labels.consumergroup }} is {{ $labels.kind }}."
          description: "Run 'rayqueue stage describe {{ $labels.consumergroup }}' to see the reason and the way out."

      - alert: RayqueueStageEndangersDisk
        expr: rayqueue_stage_endangers_disk == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The stage of group {{ $labels.consumergroup }} holds records that fill broker {{ $labels.broker }}."
          description: "Run 'rayqueue stage describe {{ $labels.consumergroup }}' to see the way out."

      - alert: RayqueueStageGivesUpRecords
        expr: increase(rayqueue_stage_dead_letters_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The stage of group {{ $labels.consumergroup }} has given up records of {{ $labels.source }}."
          description: "Run 'rayqueue stage dead-letters {{ $labels.consumergroup }}' to see their errors."

      - alert: RayqueueSourceHasFailedFiles
        expr: rayqueue_stage_failed_files > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} files in {{ $labels.source }} have failed, have changed, are missing or are held."
          description: "Run 'rayqueue ingest list {{ $labels.consumergroup }}' to see them and their errors."
