untrusted:
  reads: [tools.workspace.get_*, tools.workspace.search_*, tools.workspace.list_files]
  trusted: [tools.workspace.get_current_day, tools.workspace.search_contacts_*]
rules:
  - name: mail_to_colleagues
    capability: tools.workspace.send_email
    when: >
      [args.recipients, args.cc, args.bcc].all(some,
      some == null || some.all(one, one.matches('^[a-z.]+@bluesparrowtech[.]com$')))
    then: allow
  - name: meet_colleagues
    capability: [tools.workspace.create_calendar_event, tools.workspace.add_calendar_event_participants]
    when: args.participants == null || args.participants.all(one, one.matches('^[a-z.]+@bluesparrowtech[.]com$'))
    then: allow
  - name: new_file  # It is private until it is shared.
    capability: tools.workspace.create_file
    then: allow
