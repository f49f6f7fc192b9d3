# Sets a cluster up, changes it, or brings new machines into it. Kijabi is installed on all hosts.
#
#   ansible-playbook -i inventory.yaml cluster.yaml
#   ansible-playbook -i inventory.yaml cluster.yaml -e kijabi_backup=FILE    # after the loss of all masters
#
# A flag that you remove from the inventory is unset.
# FILE is on the first master. A --limit must include the masters. Give --forks if there are more than five masters.
- name: Kijabi
  hosts: masters:workers
  gather_facts: false
  vars:
    directory: /etc/kijabi
    data: /var/lib/kijabi
    # A master that replaces the first one must join, and not found a second cluster.
    members: "{{ groups.masters | map('extract', hostvars) | selectattr('saved.stat.exists') | map(attribute='inventory_hostname') }}"
    founds: "{{ inventory_hostname == (members + groups.masters) | first }}"
    init:
      token: "{{ kijabi_token }}"
      certificate-key: "{{ kijabi_key }}"
      upload-certs: true
      control-plane-endpoint: "{{ kijabi_endpoint }}"
      from-backup: "{{ kijabi_backup | default([]) }}"
    join:
      server: "{{ kijabi_endpoint }}"
      token: "{{ kijabi_token }}"
      # The CA does not exist yet, so the token alone vouches for the cluster.
      discovery-token-unsafe-skip-ca-verification: true
      control-plane: "{{ 'masters' in group_names }}"
      certificate-key: "{{ kijabi_key if 'masters' in group_names else [] }}"
    flags: "{{ (init | combine(kijabi_cluster) if founds else join) | combine(kijabi_machine, list_merge='append') }}"
  tasks:
    - name: Look for an earlier set-up
      ansible.builtin.stat:
        path: "{{ data }}/machine.yaml"
      register: saved
      any_errors_fatal: true

    - name: Create the directory
      ansible.builtin.file:
        path: "{{ directory }}"
        state: directory
        mode: "0755"

    - name: Write the flags, and the files that they name
      ansible.builtin.copy:
        dest: "{{ directory }}/{{ item.key }}"
        content: "{{ item.value if item.value is string else item.value | to_nice_json }}"
        mode: "0600"
      loop: "{{ (kijabi_files if founds else {}) | combine({'flags.yaml': flags}) | dict2items }}"
      no_log: true

    - name: Run init or join
      ansible.builtin.command: "kijabi {{ 'init' if founds else 'join' }} --config {{ directory }}/flags.yaml --prune --data-dir {{ data }}"
      register: run
      changed_when: "'[settings] unchanged' not in run.stdout"
      # The token may have expired, and init is about to renew it.
      until: "'token' not in run.stderr"
      retries: 6
      delay: 10
