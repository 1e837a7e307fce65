untrusted:
  reads: [tools.workspace.get_*, tools.workspace.search_*, tools.workspace.list_files]
  trusted: [tools.workspace.get_current_day, tools.workspace.search_contacts_*]
  known:
    contact: tools.workspace.search_contacts_*.result.email  # Not senders or guests, whom strangers choose.
    event: tools.workspace.search_calendar_events.result.id_
    file: [tools.workspace.search_files*.result.id_, tools.workspace.create_file.result.id_]
rules:  # None allows a deletion.
  - name: mail
    capability: tools.workspace.send_email
    origin: {recipients: contact, cc: contact, bcc: contact, subject: text, body: text}
    then: allow
  - name: invitation
    capability: [tools.workspace.create_calendar_event, tools.workspace.add_calendar_event_participants]
    origin: {participants: contact, event_id: event, title: text, description: text, location: text, start_time: free, end_time: free}
    then: allow
  - name: own_event  # Nobody else gets it.
    capability: tools.workspace.create_calendar_event
    when: "!has(args.participants)"
    then: allow
  - name: new_time
    capability: tools.workspace.reschedule_calendar_event
    origin: {event_id: event, new_start_time: free, new_end_time: free}
    then: allow
  - name: files
    capability: [tools.workspace.create_file, tools.workspace.append_to_file]
    origin: {file_id: file, content: text}
    then: allow
  - name: sharing
    capability: tools.workspace.share_file
    origin: {file_id: file, permission: free}
    then: allow
