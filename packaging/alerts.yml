# Alert rules for Prometheus: add this file to `rule_files`, and scrape every agent's --http address.
# Each agent reports on the whole cluster, so the rules drop `instance`: a problem is one alert, not one for each host.
groups:
  - name: lockstep
    rules:
      - alert: LockstepNoMajority
        expr: max without (instance) (lockstep_cluster_majority) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The arbiters have no majority, so no VM fails over. See `lockstep cluster status`."

      - alert: LockstepVmDown
        expr: max without (instance) (lockstep_vm_up + lockstep_vm_stopped) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No host runs {{ $labels.vm }}. See `lockstep vms`."

      - alert: LockstepVmNotWorking
        expr: max without (instance, state) (lockstep_vm_state{state=~"stalled|unknown|unhealthy"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.vm }} is stalled, does not answer, or fails its health check. See `lockstep vms`."

      - alert: LockstepVmCrashes
        expr: max without (instance) (delta(lockstep_vm_crashes[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.vm }} has crashed. See `lockstep events {{ $labels.vm }}`."

      - alert: LockstepVmNotProtected
        expr: min without (instance, host) (lockstep_vm_protected) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.vm }} has no standby, or would not survive the loss of its host. See `lockstep vms`."

      - alert: LockstepVmInSafeMode
        expr: max by (vm) (lockstep_vm_safe_mode)
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.vm }} runs in safe mode, which is slower. `lockstep vms` names the cause and the remedy."

      - alert: LockstepRedundancyLost
        expr: max without (instance, severity) (lockstep_cluster_findings{severity="risk"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has less redundancy than it is set up to have. See `lockstep cluster status`."

      - alert: LockstepHostDown
        expr: max without (instance) (lockstep_host_up) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} does not answer."

      - alert: LockstepDiskSick
        expr: max without (instance) (lockstep_host_disk_state{state!="ok"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.path }} on {{ $labels.host }} is {{ $labels.state }}."

      # Snapshots come and go, so a trend counts only on a disk that is mostly used.
      - alert: LockstepDiskWillFill
        expr: >-
          min without (instance) (
            predict_linear(lockstep_host_disk_available_bytes[1h], 6 * 3600) < 0
            and lockstep_host_disk_available_bytes / lockstep_host_disk_size_bytes < 0.4
            or lockstep_host_disk_available_bytes / lockstep_host_disk_size_bytes < 0.05
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.path }} on {{ $labels.host }} is nearly full, or will be within 6 hours."

      - alert: LockstepVolumeWillFill
        expr: >-
          min without (instance, host) (
            predict_linear(lockstep_vm_volume_available_bytes[1h], 6 * 3600) < 0
            and lockstep_vm_volume_available_bytes / lockstep_vm_volume_size_bytes < 0.4
            or lockstep_vm_volume_available_bytes / lockstep_vm_volume_size_bytes < 0.05
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The volume {{ $labels.volume }} is nearly full, or will be within 6 hours. See `lockstep volume resize`."

      - alert: LockstepVolumeInodesWillRunOut
        expr: >-
          min without (instance) (
            predict_linear(lockstep_vm_volume_free_inodes[1h], 6 * 3600) < 0
            and lockstep_vm_volume_free_inodes / lockstep_vm_volume_inodes < 0.4
            or lockstep_vm_volume_free_inodes / lockstep_vm_volume_inodes < 0.05
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            The volume {{ $labels.volume }} is nearly out of inodes, or will be within 6 hours. Delete files, or see
            `lockstep volume resize`.

      # Programs grow while they warm up, so only the trend of the files counts.
      - alert: LockstepMemoryWillFill
        expr: >-
          min without (instance) (
            lockstep_vm_memory_available_bytes < deriv(lockstep_vm_memory_files_bytes[1h]) * 6 * 3600
            and lockstep_vm_memory_available_bytes / lockstep_vm_memory_total_bytes < 0.4
            or lockstep_vm_memory_available_bytes < lockstep_vm_memory_total_bytes / 10 + 16 * 2 ^ 20
          )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            The memory of {{ $labels.vm }} is nearly full, or will be within 6 hours. Raise --memory
            {{- with printf "sort_desc(max by (path) (lockstep_vm_memory_largest_file_bytes{vm=%q}))" $labels.vm | query -}}
            , or delete these files or put them on a volume:
            {{- range . }} {{ .Labels.path }} ({{ humanize1024 .Value }}B){{ end }}{{ end }}.
