# `promtool test rules` runs this. Each alert stays silent while things are well or a fault is brief, and fires once
# for a lasting fault, however many agents report it.
rule_files: [../../packaging/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'lockstep_cluster_majority{instance="a"}', values: 0x10 }
      - { series: 'lockstep_cluster_majority{instance="b"}', values: 1x5 0x4 }
    alert_rule_test:
      - { alertname: LockstepNoMajority, eval_time: 5m }
      - alertname: LockstepNoMajority
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The arbiters have no majority, so no VM fails over. See `lockstep cluster status`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_up{instance="a",vm="db"}', values: 1x5 0x4 }
      - { series: 'lockstep_vm_stopped{instance="a",vm="db"}', values: 0x10 }
      - { series: 'lockstep_vm_up{instance="a",vm="old"}', values: 0x10 }
      - { series: 'lockstep_vm_stopped{instance="a",vm="old"}', values: 1x10 }
    alert_rule_test:
      - { alertname: LockstepVmDown, eval_time: 6m }
      - alertname: LockstepVmDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, vm: db }
            exp_annotations:
              summary: "No host runs db. See `lockstep vms`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_state{instance="a",vm="db",state="stalled"}', values: _x5 1x5 }
      - { series: 'lockstep_vm_state{instance="b",vm="db",state="unknown"}', values: _x5 1x5 }
      - { series: 'lockstep_vm_state{instance="a",vm="web",state="protected"}', values: 1x10 }
    alert_rule_test:
      - { alertname: LockstepVmNotWorking, eval_time: 5m }
      - alertname: LockstepVmNotWorking
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, vm: db }
            exp_annotations:
              summary: "db is stalled, does not answer, or fails its health check. See `lockstep vms`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_crashes{instance="a",vm="db"}', values: 0x5 1x30 }
    alert_rule_test:
      - { alertname: LockstepVmCrashes, eval_time: 30m }
      - alertname: LockstepVmCrashes
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, vm: db }
            exp_annotations:
              summary: "db has crashed. See `lockstep events db`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_protected{instance="a",vm="db",host="a"}', values: 1 0 1 0x7 }
    alert_rule_test:
      - { alertname: LockstepVmNotProtected, eval_time: 4m }
      - alertname: LockstepVmNotProtected
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, vm: db }
            exp_annotations:
              summary: "db has no standby, or would not survive the loss of its host. See `lockstep vms`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_cluster_findings{instance="a",severity="risk"}', values: 0 2x20 }
    alert_rule_test:
      - { alertname: LockstepRedundancyLost, eval_time: 8m }
      - alertname: LockstepRedundancyLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The cluster has less redundancy than it is set up to have. See `lockstep cluster status`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_host_up{instance="a",host="c"}', values: 1 0x9 }
      - { series: 'lockstep_host_up{instance="b",host="c"}', values: 1x4 0x5 }
    alert_rule_test:
      - { alertname: LockstepHostDown, eval_time: 5m }
      - alertname: LockstepHostDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: warning, host: c }
            exp_annotations:
              summary: "c does not answer."

  - interval: 1m
    input_series:
      - { series: 'lockstep_host_disk_state{instance="a",host="a",path="/d",state="ok"}', values: 1x10 }
      - { series: 'lockstep_host_disk_state{instance="a",host="c",path="/d",state="hung"}', values: _x5 1x5 }
    alert_rule_test:
      - { alertname: LockstepDiskSick, eval_time: 5m }
      - alertname: LockstepDiskSick
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, host: c, path: /d, state: hung }
            exp_annotations:
              summary: "The disk of /d on c is hung."

  - interval: 1m
    input_series:
      - { series: 'lockstep_host_disk_available_bytes{instance="a",host="a",path="/d"}', values: 300x120 }
      - { series: 'lockstep_host_disk_size_bytes{instance="a",host="a",path="/d"}', values: 1000x120 }
      - { series: 'lockstep_host_disk_available_bytes{instance="a",host="b",path="/d"}', values: 900-3x120 }
      - { series: 'lockstep_host_disk_size_bytes{instance="a",host="b",path="/d"}', values: 1000x120 }
      - { series: 'lockstep_host_disk_available_bytes{instance="a",host="c",path="/d"}', values: 300x60 300-2x59 }
      - { series: 'lockstep_host_disk_size_bytes{instance="a",host="c",path="/d"}', values: 1000x120 }
    alert_rule_test:
      - { alertname: LockstepDiskWillFill, eval_time: 60m }
      - alertname: LockstepDiskWillFill
        eval_time: 110m
        exp_alerts:
          - exp_labels: { severity: warning, host: c, path: /d }
            exp_annotations:
              summary: "The disk of /d on c is nearly full, or will be within 6 hours."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_volume_available_bytes{instance="a",vm="db",host="a",volume="data"}', values: 300x10 40x100 }
      - { series: 'lockstep_vm_volume_size_bytes{instance="a",vm="db",host="a",volume="data"}', values: 1000x110 }
    alert_rule_test:
      - { alertname: LockstepVolumeWillFill, eval_time: 10m }
      - alertname: LockstepVolumeWillFill
        eval_time: 100m
        exp_alerts:
          - exp_labels: { severity: warning, vm: db, volume: data }
            exp_annotations:
              summary: "The volume data is nearly full, or will be within 6 hours. See `lockstep volume resize`."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_volume_free_inodes{instance="a",vm="db",volume="data"}', values: 900-5x130 }
      - { series: 'lockstep_vm_volume_inodes{instance="a",vm="db",volume="data"}', values: 1000x130 }
    alert_rule_test:
      - { alertname: LockstepVolumeInodesWillRunOut, eval_time: 60m }
      - alertname: LockstepVolumeInodesWillRunOut
        eval_time: 112m
        exp_alerts:
          - exp_labels: { severity: warning, vm: db, volume: data }
            exp_annotations:
              summary: >-
                The volume data is nearly out of inodes, or will be within 6 hours. Delete files, or see
                `lockstep volume resize`.

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_safe_mode{instance="a",vm="db",cause="why",remedy="how"}', values: 1x20 }
    alert_rule_test:
      - { alertname: LockstepVmInSafeMode, eval_time: 5m }
      - alertname: LockstepVmInSafeMode
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: info, vm: db }
            exp_annotations:
              summary: "db runs in safe mode, which is slower. `lockstep vms` names the cause and the remedy."

  - interval: 1m
    input_series:
      - { series: 'lockstep_vm_memory_total_bytes{instance="a",vm="logs"}', values: 1000000000x60 }
      - { series: 'lockstep_vm_memory_available_bytes{instance="a",vm="logs"}', values: 450000000-2000000x60 }
      - { series: 'lockstep_vm_memory_files_bytes{instance="a",vm="logs"}', values: 200000000+2000000x60 }
      - { series: 'lockstep_vm_memory_largest_file_bytes{instance="a",vm="logs",path="/app.log"}', values: 209715200x60 }
      - { series: 'lockstep_vm_memory_total_bytes{instance="a",vm="heap"}', values: 1000000000x60 }
      - { series: 'lockstep_vm_memory_available_bytes{instance="a",vm="heap"}', values: 300000000-4000000x60 }
      - { series: 'lockstep_vm_memory_files_bytes{instance="a",vm="heap"}', values: 0x60 }
    alert_rule_test:
      - { alertname: LockstepMemoryWillFill, eval_time: 20m }
      - alertname: LockstepMemoryWillFill
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: warning, vm: logs }
            exp_annotations:
              summary: >-
                The memory of logs is nearly full, or will be within 6 hours. Raise --memory, or delete these files or
                put them on a volume: /app.log (200MiB).
          - exp_labels: { severity: warning, vm: heap }
            exp_annotations:
              summary: "The memory of heap is nearly full, or will be within 6 hours. Raise --memory."
